# The image contains only the two static binaries and the public CA roots. It has no shell and no packages.
#
#   docker build -t shardd:0.0.0-dev - <shardd-0.0.0-dev-image.tar.gz
FROM scratch
ARG TARGETARCH
COPY LICENSE THIRD-PARTY-LICENSES /licenses/
COPY etc/ /etc/
COPY ${TARGETARCH}/ /usr/bin/
# A new volume inherits the owner of the directory that it is mounted on.
COPY --chown=65532:65532 data /data
# shardctl writes temporary files and its contexts to these directories, which begin empty too.
COPY --chown=65532:65532 data /tmp
COPY --chown=65532:65532 data /.config
USER 65532:65532
# At these addresses, a node starts only with a certificate, or with tls-mode off. That choice is left to whoever runs the image.
ENV PATH=/usr/bin HOME=/ SHARDD_DATA_DIR=/data SHARDD_LISTEN=0.0.0.0:7400 SHARDD_HTTP=0.0.0.0:7410
# A node that listens on 0.0.0.0 needs an advertised address. This value suits a single node. In a cluster, set it for
# each node.
ENV SHARDD_ADVERTISE=127.0.0.1:7400
VOLUME /data
EXPOSE 7400 7410
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/bin/shardd"]
CMD ["start"]
