#!/bin/sh
# A typical set-up script for MinIO. It needs `mc`, and S3_ENDPOINT, ROOT_USER and ROOT_PASSWORD in the
# environment. It can run again. Afterwards, anyone can read media/hello.txt and uploads/public/hello.txt.
set -eu

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export MC_CONFIG_DIR="$work/config"

MC_HOST_starting="$S3_ENDPOINT" mc ready starting
mc alias set store "$S3_ENDPOINT" "$ROOT_USER" "$ROOT_PASSWORD"
mc mb --ignore-existing store/media store/uploads store/logs

mc anonymous set download store/media
mc anonymous set download store/uploads/public/
mc anonymous get store/media | grep download
mc anonymous list store/uploads | grep 'uploads/public/\* => readonly'

mc version enable store/logs
mc ilm rule add --expire-days 30 --prefix old/ store/logs
mc ilm rule add --expire-days 3 --tags deleted=true --size-gt 1MiB store/logs
mc ilm rule add --noncurrent-expire-days 7 --noncurrent-expire-newer 2 store/logs
mc ilm rule ls store/logs | grep old/
mc ilm rule export store/logs | grep NewerNoncurrentVersions

mkdir -p "$work/files/public"
echo hello > "$work/files/public/hello.txt"
echo secret > "$work/files/secret.txt"
mc cp "$work/files/public/hello.txt" store/media/
mc mirror --overwrite "$work/files" store/uploads
mc mirror store/uploads "$work/copy"
diff -r "$work/files" "$work/copy"
mc ls store/media | grep hello.txt
