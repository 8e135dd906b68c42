# A region's cache of the store as a container:
#
#   STORE=store.example:8333 CACHE_ADDRESS=10.0.0.5 docker compose -f store-cache.yaml up -d
#
# For a second or two after a learner has read a blob, the cache serves it without asking the store
# for permission. So CACHE_ADDRESS has no default, and only the region's learners may reach it.
name: decodiloco-store-cache

services:
  store-cache:
    image: ${NGINX_IMAGE:-nginx:1.28-alpine}
    # The image substitutes the variables in its templates folder.
    environment:
      LISTEN: "8333"
      STORE: ${STORE:?host:port of the store}
      STORE_SCHEME: ${STORE_SCHEME:-http}
      STORE_CA: ${STORE_CA:-/etc/ssl/certs/ca-certificates.crt}
      CACHE_DIR: /var/cache/nginx/store
      CACHE_SIZE: ${CACHE_SIZE:-20g}
    volumes:
      - ./store-cache.conf.template:/etc/nginx/templates/store-cache.conf.template:ro
      - store-cache:/var/cache/nginx
    ports: ["${CACHE_ADDRESS:?a private address of this machine}:${CACHE_PORT:-8333}:8333"]
    mem_limit: 512m
    restart: unless-stopped

volumes:
  store-cache: {}
