# One image for every role: `docker run … replog serve --role secondary`, `… verify /data`.
FROM python:3.15-slim AS build
RUN python -m venv --without-pip /opt/replog
COPY requirements/runtime.txt requirements/drivers.txt /tmp/
RUN pip --python /opt/replog/bin/python install --no-cache-dir --disable-pip-version-check \
      --require-hashes -r /tmp/runtime.txt -r /tmp/drivers.txt
COPY src/replog /opt/replog/lib/python3.15/site-packages/replog
# COPY keeps the modes of the checkout, which only its owner may be able to read.
RUN printf '%s\n' '#!/opt/replog/bin/python' 'from replog.__main__ import main' 'main()' \
      >/opt/replog/bin/replog \
 && chmod +x /opt/replog/bin/replog \
 && chmod -R a+rX /opt/replog/lib/python3.15/site-packages/replog \
 && /opt/replog/bin/python -m compileall -q /opt/replog/lib/python3.15/site-packages/replog

FROM python:3.15-slim
# The uid is fixed, so that you can chown a volume or a bind mount to it. A named volume
# inherits the owner of /data when it is first used.
RUN groupadd --gid 10001 replog \
 && useradd --uid 10001 --gid replog --no-create-home --home-dir /data --shell /usr/sbin/nologin replog \
 && install -d -o replog -g replog -m 0750 /data
COPY --from=build /opt/replog /opt/replog
ENV PATH=/opt/replog/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    REPLOG_HOST=0.0.0.0 \
    REPLOG_DEFAULT_DATA_DIR=/data
# Kubernetes can check `runAsNonRoot` only against a numeric user.
USER 10001:10001
WORKDIR /data
VOLUME /data
STOPSIGNAL SIGTERM
# The other services have no node to check, so they pass. With --init, their command follows `--`.
# Kubernetes sets REPLOG_PORT=tcp://… if a Service is named replog. The node then listens on 8000.
# A node that accepts only HTTPS responds with 400, which also shows that it is alive.
HEALTHCHECK --interval=5s --timeout=3s --start-period=15s --retries=3 \
  CMD tr '\0' ' ' </proc/1/cmdline | grep -qE '(/bin/|-- )replog (backup|consume|mirror|notary|outbox) ' \
   || python -IS -c "import http.client, os; port = os.environ.get('REPLOG_PORT', ''); c = http.client.HTTPConnection('127.0.0.1', int(port) if port.isdigit() else 8000, timeout=2); c.request('GET', '/livez'); raise SystemExit(c.getresponse().status not in (200, 400))"
ENTRYPOINT ["replog"]
CMD ["serve"]
