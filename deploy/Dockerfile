# From the root of the repository: docker build --file deploy/Dockerfile --tag localhost/multibeam .

FROM docker.io/library/rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo rustc --locked --release --package multibeam --bin multibeam -- \
        -C target-feature=+crt-static -C strip=debuginfo \
    && install -D target/release/multibeam /out/root/usr/bin/multibeam \
    && install -D -m 644 LICENSE /out/root/usr/share/doc/multibeam/LICENSE \
    && mkdir /out/empty

FROM scratch
LABEL org.opencontainers.image.title="Multibeam" \
    org.opencontainers.image.description="Push server for WebSocket, server-sent events and TCP clients" \
    org.opencontainers.image.source="https://github.com/multibeam/multibeam" \
    org.opencontainers.image.licenses="Apache-2.0"
COPY --from=build /out/root/ /
# New volumes take their owner from these folders.
COPY --from=build --chown=65532:65532 /out/empty/ /var/lib/multibeam/
COPY --from=build --chown=65532:65532 /out/empty/ /etc/multibeam/secrets/
VOLUME /var/lib/multibeam
USER 65532:65532
# Makes /var/lib/multibeam the default of data_dir, which a configuration file can still override.
ENV PATH=/usr/bin XDG_DATA_HOME=/var/lib
EXPOSE 7400 7401 7480 7481
HEALTHCHECK --interval=5s --timeout=5s CMD ["multibeam", "ready"]
ENTRYPOINT ["multibeam"]
CMD ["serve", "--listen", "0.0.0.0:7400"]
