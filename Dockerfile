# syntax=docker/dockerfile:1
# This image contains ftkit and the examples, with torch for CPUs. For GPUs: docker build --build-arg TORCH_INDEX=https://pypi.org/simple .
FROM python:3.12-slim

ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1 PIP_ROOT_USER_ACTION=ignore PYTHONUNBUFFERED=1

WORKDIR /app

# Install the large dependencies first, so that Docker caches them. pip prefers the index's build of torch (2.x.y+cpu).
COPY constraints.txt ./
RUN pip install -c constraints.txt --extra-index-url "$TORCH_INDEX" \
    torch numpy cryptography etcd3 fsspec grpcio msgspec protobuf psutil rich safetensors tenacity xxhash prometheus-client

COPY pyproject.toml README.md LICENSE ./
COPY ftkit ftkit
COPY transport transport
COPY examples examples
COPY scripts scripts
RUN pip install -c constraints.txt '.[dashboard]'

# A new volume that is mounted at /checkpoints inherits the owner of this folder.
RUN useradd --create-home trainer && install --directory --owner=trainer /checkpoints
USER trainer

CMD ["ftkit", "--help"]
