# The image of an application. The image of the nodes stands in for one with the SDK.
ARG BASE
FROM ${BASE}
USER root
RUN pip install flask
COPY pod_shop.py /app/
USER 10001
WORKDIR /app
ENV RENDEZVOUS_CONFIG= RENDEZVOUS_DATA_DIR=
ENTRYPOINT []
