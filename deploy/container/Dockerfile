# docker build --file deploy/container/Dockerfile --tag liftbridge .
ARG PYTHON=docker.io/library/python:3.13-slim-trixie

FROM ${PYTHON} AS build
RUN apt-get update \
 && apt-get install --yes --no-install-recommends gcc libc6-dev \
 && rm -rf /var/lib/apt/lists/*
COPY setup.py pyproject.toml MANIFEST.in README.md LICENSE /source/
COPY src /source/src
# The server may not write to its own files, so its modules are compiled here. The image has no pip, so it
# brings the library for backups to object storage.
RUN python3 -m venv /opt/liftbridge \
 && /opt/liftbridge/bin/pip install --no-cache-dir '/source[s3]' \
 && /opt/liftbridge/bin/pip uninstall --yes --quiet pip \
 && python3 -m compileall -q /opt/liftbridge/lib
COPY deploy/container/healthcheck.py /opt/liftbridge/
RUN chmod 644 /opt/liftbridge/healthcheck.py

FROM ${PYTHON}
RUN groupadd --gid 10001 liftbridge \
 && useradd --uid 10001 --gid liftbridge --no-create-home --home-dir /var/lib/liftbridge liftbridge \
 && install --directory --mode 700 --owner liftbridge --group liftbridge /var/lib/liftbridge
COPY --from=build /opt/liftbridge /opt/liftbridge
# A configuration file overrides the three defaults. The host :: means all interfaces of the container.
ENV PATH=/opt/liftbridge/bin:$PATH \
    LIFTBRIDGE_DEFAULT_DATA_DIR=/var/lib/liftbridge/data \
    LIFTBRIDGE_DEFAULT_HOST=:: \
    LIFTBRIDGE_DEFAULT_HTTP_LISTEN=:9300 \
    LIFTBRIDGE_READY_URL_FILE=/dev/shm/liftbridge-ready-url
# By number, so that Kubernetes can see that it is not root.
USER 10001:10001
VOLUME /var/lib/liftbridge
EXPOSE 9292 9300
# The server transfers leadership and sends its last acks, for up to half a minute: docker stop --time 60
STOPSIGNAL SIGTERM
# Healthy means that it serves clients.
HEALTHCHECK --interval=5s --timeout=5s --start-period=60s \
  CMD ["python3", "-I", "/opt/liftbridge/healthcheck.py"]
ENTRYPOINT ["liftbridge"]
