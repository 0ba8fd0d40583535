# An image for syncers and learners. The base needs Python 3.10 or later with pip. If it has PyTorch, that is kept.
#   docker build -t hf-diloco --build-arg PACKAGES="trl peft s3fs" .
ARG BASE_IMAGE=python:3.12-slim
FROM ${BASE_IMAGE}

# Further packages for pip, such as those of your script or of a mirror's storage.
ARG PACKAGES=""
USER 0:0
COPY pyproject.toml README.md LICENSE /tmp/hf-diloco/
COPY src /tmp/hf-diloco/src
RUN PIP_BREAK_SYSTEM_PACKAGES=1 python3 -m pip install --no-cache-dir "/tmp/hf-diloco[metrics]" ${PACKAGES} \
    && rm -r /tmp/hf-diloco \
    && install -d -o 1000 -g 1000 /app /home/diloco /out /runs
COPY --chown=1000:1000 examples /app/examples

# PyTorch needs a user name for its cache directory, and finds none in /etc/passwd.
ENV USER=diloco HOME=/home/diloco PYTHONUNBUFFERED=1
# Kubernetes can verify runAsNonRoot only for a numeric user.
USER 1000:1000
WORKDIR /app
ENTRYPOINT ["hf-diloco"]
