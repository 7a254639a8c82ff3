# Builds kvindex from its source: docker build --tag kvindex:0.1.0 .
# The image has the same user, ports and command as the smaller one that deploy/release writes.

FROM rust:1-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo install --locked --path kvindex-cli --root /out \
    && python3 deploy/notices.py > /out/THIRD-PARTY-NOTICES

FROM debian:bookworm-slim
COPY --from=build /out/bin/kvindex /usr/local/bin/kvindex
COPY --from=build /src/LICENSE /out/THIRD-PARTY-NOTICES /usr/share/doc/kvindex/
RUN install --directory --owner 65532 --group 65532 /var/lib/kvindex
USER 65532:65532
EXPOSE 9590/tcp 9591/tcp
ENTRYPOINT ["kvindex"]
CMD ["serve"]
