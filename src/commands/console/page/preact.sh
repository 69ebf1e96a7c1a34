#!/bin/sh
# Writes preact.js: Preact, its hooks and htm from the npm registry, joined into one module without other changes.
# It is run only to upgrade them. Then update the versions and the checksum in preact.json.
set -eu
page=$(cd "$(dirname "$0")" && pwd)
scratch=$(mktemp -d)
trap 'rm -r "$scratch"' EXIT
cd "$scratch"

npm install --prefix=. --ignore-scripts --no-audit --no-fund preact@11.3.0 htm@3.1.1 esbuild@0.28.2
node_modules/.bin/esbuild --bundle --minify --format=esm --outfile="$page/preact.js" \
    --banner:js='// Preact (MIT) and htm (Apache-2.0), written by preact.sh. The licenses are in preact.LICENSE.' <<'END'
export { html, render } from "htm/preact";
export { useEffect, useErrorBoundary, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
END
sha256sum "$page/preact.js"
