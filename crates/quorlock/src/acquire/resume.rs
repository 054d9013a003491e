//! Resumes or releases a lease that another process has transferred.

use std::sync::Arc;
use std::time::SystemTime;

use crate::client::Client;
use crate::error::Error;
use crate::guard::Guard;
use crate::hold::renewer::AutoExtend;
use crate::hold::{Acquired, HeldLease};
use crate::lease::Lease;
use crate::observe::Event;
use crate::quorum::node::INITIAL_CONNECT_TIMEOUT;
use crate::quorum::spec::Validity;
use crate::release_report::ReleaseReport;
use crate::runtime::clock::saturating_add;

impl Client {
    /// Resumes a transferred lease. The guard is returned only after a quorum has renewed it.
    pub(crate) async fn resume_lease(&self, lease: &Lease) -> Result<Guard, Error> {
        let were_settled = self.nodes.are_settled();
        let end = saturating_add(self.nodes.clock.now(), INITIAL_CONNECT_TIMEOUT);
        match self.try_resume(lease).await {
            // Some of the nodes that hold the lease may still have been connecting.
            Err(Error::NoQuorum { .. }) if !were_settled => {
                self.nodes.connected(self.nodes.all(), self.nodes.len(), end).await;
                self.try_resume(lease).await
            }
            outcome => outcome,
        }
    }

    async fn try_resume(&self, lease: &Lease) -> Result<Guard, Error> {
        let (held, validity) = self.adopt(lease).await?;
        let (validity, auto_extend) = if lease.is_kept {
            (validity, AutoExtend::Extended)
        } else {
            (validity.zero(), AutoExtend::OneTtl)
        };
        // Contact a quorum even if `max_hold` leaves nothing to extend. That another process held
        // the lease does not prove that it is still held.
        if let Err(error) = held.extend_on_quorum(validity).await {
            if matches!(error, Error::Lost { .. }) {
                // Some nodes may have just extended the keys. No process can resume the lease any
                // more, so delete them.
                drop(held.releasing(self.nodes.clock.now()));
            }
            return Err(error);
        }
        let resources = held.life.resources().clone();
        let valid_for = held.life.valid_for();
        let now = self.nodes.clock.now();
        let guard = self.new_guard(Arc::new(held), auto_extend, now);
        self.nodes.events.emit(|| Event::TakenUp { resources, valid_for });
        Ok(guard)
    }

    /// Releases a transferred lease without resuming it.
    pub(crate) async fn release_lease(&self, lease: &Lease) -> Result<ReleaseReport, Error> {
        let (held, _) = self.adopt(lease).await?;
        Ok(held.releasing(self.nodes.clock.now()).report().await)
    }

    /// Reconstructs the lease as if this process had acquired it and not yet renewed it.
    async fn adopt(&self, lease: &Lease) -> Result<(HeldLease, Validity), Error> {
        self.check_open()?;
        self.connect(self.nodes.quorum(), None).await;
        let nodes = &self.nodes;
        let mut spec = self.settings.spec(lease.resources.clone(), Some(lease.ttl))?;
        let validity = spec.validity;
        let now = nodes.clock.now();
        let wall = nodes.clock.wall();
        let left = |until: SystemTime| until.duration_since(wall).unwrap_or_default();
        // Prefer the `hold_at_least` time that was left at the transfer to its end time. The wall
        // clock may have been adjusted since then, or may differ between the hosts.
        let free_in = lease.free_in.or_else(|| lease.free_at.map(left));
        spec.hold_at_least = free_in.unwrap_or_default().min(lease.longest_key_ttl);
        // The two hosts' wall clocks may differ, so cap the validity at what the TTL allows.
        let until = saturating_add(now, left(lease.until).min(validity.length()));
        let acquired = Acquired::continued(&lease.lock_value, now, until, nodes.all());
        let acquired = Acquired { fencing: lease.fencing, ..acquired };
        let max_hold = lease.hold_until.map(left);
        let held = HeldLease::new(nodes, spec, acquired, max_hold, &self.entropy);
        held.note_key_ttl(lease.longest_key_ttl);
        Ok((held, validity))
    }
}
