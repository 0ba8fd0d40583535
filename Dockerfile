# An image for syncers and learners. The base needs Python 3.14 or later with pip. If it has PyTorch, that is kept.
#   docker build -t hf-diloco --build-arg PACKAGES="trl peft s3fs" .
ARG BASE_IMAGE=python:3.14-slim
FROM ${BASE_IMAGE}

# Further packages for pip, such as those of your script or of a mirror's storage.
ARG PACKAGES=""
# The tested versions, so that every build gives the same libraries. Set it to /dev/null for the newest ones.
ARG CONSTRAINTS=/tmp/hf-diloco/constraints.txt
USER 0:0
# Triton, and with it torch.compile, builds its launchers with a C compiler.
RUN if ! command -v gcc && command -v apt-get; then \
        apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev && rm -r /var/lib/apt/lists/*; \
    fi
COPY pyproject.toml constraints.txt README.md LICENSE /tmp/hf-diloco/
COPY src /tmp/hf-diloco/src
# The directories are writable for every user, because a cluster may assign another user id.
RUN if python3 -m pip show --quiet torch; then sed -i /^torch/d /tmp/hf-diloco/constraints.txt; fi \
    && PIP_BREAK_SYSTEM_PACKAGES=1 python3 -m pip install --no-cache-dir -c "${CONSTRAINTS}" \
        "/tmp/hf-diloco[metrics]" ${PACKAGES} \
    && rm -r /tmp/hf-diloco \
    && install -d -m 1777 -o 1000 -g 1000 /app /home/diloco /out /runs
COPY --chown=1000:1000 examples /app/examples

# GKE mounts the NVIDIA driver here, and leaves it to the image to look there.
ENV LD_LIBRARY_PATH=${LD_LIBRARY_PATH:+${LD_LIBRARY_PATH}:}/usr/local/nvidia/lib64 PATH=${PATH}:/usr/local/nvidia/bin
# PyTorch needs a user name for its cache directory, and finds none in /etc/passwd.
ENV USER=diloco HOME=/home/diloco PYTHONUNBUFFERED=1
# Kubernetes can verify runAsNonRoot only for a numeric user.
USER 1000:1000
WORKDIR /app
ENTRYPOINT ["hf-diloco"]
