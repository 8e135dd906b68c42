#!/usr/bin/env bash
# Builds the stand-in for the Python base image, unless podman has it: Debian's packages, and a copy
# of this machine's Python (PYTHON=...), since Debian's is too old.
# It is a shell script so that it can run before the virtual environment is ready.
set -euo pipefail

image=localhost/decodiloco-base:python3.15
podman image exists "$image" && exit 0

prefix=$(realpath "$("${PYTHON:-python3}" -c 'import sys; print(sys.base_prefix)')")
if [ "$prefix" = /usr ]; then
  echo "the stand-in needs a Python in a folder of its own; name one with PYTHON=" >&2
  exit 2
fi

folder=$(mktemp -d)
trap 'rm -rf --one-file-system "$folder"' EXIT
# Debian's python3 brings the libraries that another build may link to.
debootstrap --variant=minbase --include=python3,wget,ca-certificates bookworm "$folder/debian"
mkdir -p "$folder/debian$prefix"
cp --archive "$prefix/." "$folder/debian$prefix"
ln --symbolic --force "$prefix/bin/python3" "$folder/debian/usr/bin/python3"
tar -C "$folder/debian" --exclude './var/cache/apt/archives/*.deb' -cf "$folder/debian.tar" .
podman import --quiet "$folder/debian.tar" "$image"
