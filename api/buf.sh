#!/usr/bin/env bash
# Runs buf. Compiling it would take minutes, so this is its makers' binary.
exec npx --yes --loglevel error @bufbuild/buf@1.76.0 "$@"
