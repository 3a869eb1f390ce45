# Nothing but the two static binaries and the public CA roots: no shell, no packages.
#
#   docker build -t shardd:0.2.0 - <shardd-0.2.0-image.tar.gz
FROM scratch
ARG TARGETARCH
COPY LICENSE THIRD-PARTY-LICENSES /licenses/
COPY etc/ /etc/
COPY ${TARGETARCH}/ /usr/bin/
# A new volume takes over the owner of the directory that it covers.
COPY --chown=65532:65532 data /data
USER 65532:65532
ENV PATH=/usr/bin HOME=/ SHARDD_DATA_DIR=/data SHARDD_LISTEN=0.0.0.0:7400 SHARDD_HTTP=0.0.0.0:7410
# A node that listens on 0.0.0.0 does not start without it. This one suits a single node; each node of several sets its own.
ENV SHARDD_ADVERTISE=127.0.0.1:7400
VOLUME /data
EXPOSE 7400 7410
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/bin/shardd"]
CMD ["start"]
