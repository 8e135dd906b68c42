#!/usr/bin/env bash
# Builds the stand-in for the Python base image from Debian's packages, unless podman has it.
# It is a shell script so that it can run before the virtual environment is ready.
set -euo pipefail

image=localhost/decodiloco-base:bookworm
podman image exists "$image" && exit 0

folder=$(mktemp -d)
trap 'rm -rf --one-file-system "$folder"' EXIT
debootstrap --variant=minbase --include=python3,python3-venv,wget,ca-certificates \
  bookworm "$folder/debian"
tar -C "$folder/debian" --exclude './var/cache/apt/archives/*.deb' -cf "$folder/debian.tar" .
podman import --quiet "$folder/debian.tar" "$image"
