//! Terminates TLS in front of a node. The library's integration suite also includes this file.
//!
//! It is not part of the test kit, whose users would then have to build a TLS library.

use std::net::SocketAddr;
use std::sync::Arc;

use rcgen::{Certificate, KeyPair};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig};

/// A TLS proxy that can serve any number of nodes, each on its own port.
pub(crate) struct TlsProxy(TlsAcceptor);

impl TlsProxy {
    /// Creates a proxy that presents `certificate`. If there is a `client_ca`, clients must present
    /// a certificate that it has signed.
    pub(crate) fn new(
        certificate: &Certificate,
        key: &KeyPair,
        client_ca: Option<&Certificate>,
    ) -> Self {
        #[allow(deprecated, reason = "test nodes do not need post-quantum algorithms")]
        let provider = Arc::new(ring::default_provider());
        let verifier = client_ca.map_or_else(WebPkiClientVerifier::no_client_auth, |ca| {
            let mut roots = RootCertStore::empty();
            roots.add(ca.der().clone()).expect("the CA certificate should be valid");
            WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone())
                .build()
                .expect("there is a trusted CA")
        });
        let key = PrivateKeyDer::try_from(key.serialize_der()).expect("the key should be valid");
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("the provider should support the default versions")
            .with_client_cert_verifier(verifier)
            .with_single_cert(vec![certificate.der().clone()], key);
        Self(Arc::new(config.expect("the key should match the certificate")).into())
    }

    /// Forwards connections to `node` until the runtime shuts down. Returns the address for clients.
    pub(crate) async fn in_front_of(&self, node: SocketAddr) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port should be free");
        let address = listener.local_addr().expect("the listener should be bound");
        self.serve(Arc::new(listener), node);
        address
    }

    /// Forwards the connections of `listener` to `node`, and returns the task that accepts them.
    pub(crate) fn serve(&self, listener: Arc<TcpListener>, node: SocketAddr) -> JoinHandle<()> {
        let acceptor = self.0.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let handshake = acceptor.accept(client);
                tokio::spawn(async move {
                    let mut client = handshake.await?;
                    copy_bidirectional(&mut client, &mut TcpStream::connect(node).await?).await
                });
            }
        })
    }
}
