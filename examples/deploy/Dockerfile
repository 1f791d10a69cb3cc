# In the root of the repository: docker build -f examples/deploy/Dockerfile -t coterie .
FROM rust:1.100-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends python3-pip
COPY . /source
RUN python3 -m pip wheel --no-deps --wheel-dir /wheels /source

FROM python:3.14-slim-bookworm
COPY --from=build /wheels /wheels
RUN pip install --no-cache-dir /wheels/*.whl && install -d -o 1000 -g 1000 /var/lib/coterie
USER 1000:1000
ENV COTERIE_DATA_DIR=/var/lib/coterie/data COTERIE_LISTEN=0.0.0.0:7433 COTERIE_METRICS=0.0.0.0:9433
VOLUME /var/lib/coterie
EXPOSE 7433 9433
HEALTHCHECK --interval=5s --timeout=5s CMD ["python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:9433/readyz')"]
ENTRYPOINT ["coterie"]
CMD ["member"]
