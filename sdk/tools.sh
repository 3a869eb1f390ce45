# Installs the tools of both packages into build/sdk and sdk/node/node_modules, unless they are there, and puts them on PATH.
# The other scripts here source this file. It needs Node.js, and either micromamba or Python with pip.

sdk=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
environments=$(dirname "$sdk")/build/sdk

# python_environment NAME VERSION installs python/NAME.txt into build/sdk/NAME. Without micromamba, it takes the Python of
# that version from PATH, or else the default one.
python_environment() {
  local list=$sdk/python/$1.txt prefix=$environments/$1
  cmp -s "$list" "$prefix/installed" && return
  rm -rf "$prefix"
  if command -v micromamba >/dev/null; then
    micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "python=$2" pip --file "$list"
  else
    "python$2" -m venv "$prefix" 2>/dev/null || python3 -m venv "$prefix"
    "$prefix/bin/pip" install --quiet --requirement "$list"
  fi
  cp "$list" "$prefix/installed"
}

python_environment tools 3.11

if ! cmp -s "$sdk/node/package-lock.json" "$sdk/node/node_modules/.installed"; then
  npm ci --prefix "$sdk/node" --ignore-scripts --no-audit --no-fund --loglevel error
  cp "$sdk/node/package-lock.json" "$sdk/node/node_modules/.installed"
fi

PATH=$environments/tools/bin:$sdk/node/node_modules/.bin:$PATH

# install_packages DIRECTORY [NPM-PACKAGE...] builds both archives, and installs them there as a user would.
install_packages() {
  "$sdk/build.sh" "$1"
  export PYTHONPATH=$1/python SDK_PROJECT=$1/node
  # The wheel's dependencies are among the tools.
  pip install --quiet --disable-pip-version-check --root-user-action ignore --no-index --no-deps --target "$PYTHONPATH" "$1"/*.whl
  npm install --prefix "$SDK_PROJECT" --prefer-offline --ignore-scripts --no-audit --no-fund --loglevel error "$1"/*.tgz "${@:2}"
}
