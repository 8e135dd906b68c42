# One image for every role: decodiloco (open, syncer, learner, evaluator, ...) and replay.
#
#   docker build -f deploy/Dockerfile -t decodiloco:local .
#
# BASE          a Python 3.15 (or newer) image; any that has python3, venv, bash and useradd will do
#               training.compile needs one with g++, such as python:3.15-bookworm
# EXTRAS        extras of pyproject.toml, separated by commas; hf trains Hugging Face models
# TORCH         which torch; TORCH_INDEX is the address of a package index that has it
# PIP_INDEX_URL, PIP_EXTRA_INDEX_URL, PIP_FIND_LINKS: where the other packages come from
# PIP_NO_INDEX  1 takes all packages from deploy/wheels, and needs no network
#
# deploy/.requirements.txt, if it exists, lists further packages. `make compose` writes it.

ARG BASE=python:3.15-slim-bookworm

# Dependencies only, so that a change of the source does not rebuild these large layers.
FROM ${BASE} AS dependencies
ARG TORCH=torch==2.16.0
ARG TORCH_INDEX
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_FIND_LINKS
ARG PIP_NO_INDEX
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1
RUN python3 -m venv /opt/decodiloco
ENV PATH=/opt/decodiloco/bin:$PATH
# torch first and by itself: the layer that is largest and changes least.
RUN --mount=type=bind,source=deploy/wheels,target=/wheels \
    pip install -f /wheels ${TORCH_INDEX:+--index-url "$TORCH_INDEX"} "$TORCH"
WORKDIR /source
COPY pyproject.toml constraints.txt ./
ARG EXTRAS=hf
RUN --mount=type=bind,source=deploy/wheels,target=/wheels \
    python3 -c 'import sys, tomllib; \
project = tomllib.load(open("pyproject.toml", "rb"))["project"]; \
extras = [project["optional-dependencies"][name] for name in sys.argv[1].replace(",", " ").split()]; \
print(*sum(extras, project["dependencies"]), sep="\n")' "$EXTRAS" > requirements.txt \
    && pip install -f /wheels -c constraints.txt -r requirements.txt
# The pattern may match nothing, but COPY needs one file. decodiloco itself comes from this source.
COPY LICENSE deploy/.requirements.txt* ./
RUN --mount=type=bind,source=deploy/wheels,target=/wheels \
    [ ! -e .requirements.txt ] \
    || { sed -i -E '/^decodiloco([^-_.[:alnum:]]|$)/d' .requirements.txt \
    && pip install -f /wheels -r requirements.txt -r .requirements.txt; }

FROM dependencies AS build
# An ARG applies to one stage only; these are for the build dependencies.
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_FIND_LINKS
ARG PIP_NO_INDEX
COPY README.md LICENSE ./
COPY streams streams
COPY decodiloco decodiloco
COPY replay replay
RUN --mount=type=bind,source=deploy/wheels,target=/wheels \
    pip wheel -f /wheels --no-deps --wheel-dir /wheel .

FROM ${BASE}
# Any user may run the image. A tmpfs or a new volume takes the mode of the folder beneath it.
RUN useradd --uid 10001 --user-group --create-home --home-dir /var/lib/decodiloco decodiloco \
    && install -d -m 1777 /var/lib/decodiloco /store
COPY --from=dependencies /opt/decodiloco /opt/decodiloco
# On a GPU, torch would compile some operators even without torch.compile, and needs gcc for that.
ENV PATH=/opt/decodiloco/bin:$PATH PYTHONUNBUFFERED=1 OMP_NUM_THREADS=1 TORCH_DISABLE_NATIVE_JIT=1
# Copied, not mounted: podman's build does not see that what it mounts has changed.
COPY --from=build /wheel /opt/wheel
RUN pip install --no-cache-dir --no-index --no-deps /opt/wheel/*.whl
COPY deploy/compose-role deploy/start-role /usr/local/bin/
USER 10001:10001
WORKDIR /var/lib/decodiloco
STOPSIGNAL SIGTERM
ENTRYPOINT ["decodiloco"]
CMD ["--help"]
