# Builds the `quorlock` CLI as a static binary. Run one of these commands from the repository root:
#
#   docker build --file docker/quorlock.Dockerfile --output . .          writes ./quorlock (requires BuildKit)
#   docker build --file docker/quorlock.Dockerfile --tag quorlock .      builds an image with only the binary; in your own Dockerfile, use
#                                                                        COPY --from=quorlock /quorlock /usr/local/bin/

FROM rust:1-alpine AS build
RUN apk add --no-cache musl-dev
WORKDIR /source
COPY . .
# Use the image's compiler instead of the toolchain that the project pins.
RUN rm rust-toolchain.toml && cargo build --release --locked --package quorlock-cli

FROM scratch
COPY --from=build /source/target/release/quorlock /quorlock
ENTRYPOINT ["/quorlock"]
