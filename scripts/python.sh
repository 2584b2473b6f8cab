# Helpers for scripts that need a Python environment. uv manages the environments, and links their packages to its cache, so
# that they share one copy of PyTorch.
# shellcheck shell=bash

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
python_version=$(<"$root/.python-version")
oldest_python_version=$(sed -n 's/^requires-python = ">=\(.*\)"/\1/p' "$root/pyproject.toml")
uv=$(command -v uv) || uv=$root/build/tools/uv/bin/uv

export UV_SYSTEM_CERTS=${UV_SYSTEM_CERTS:-true}
unset PYTHONDONTWRITEBYTECODE  # otherwise, every rank compiles PyTorch's modules again

# Installs uv with pip, unless it is already installed.
install_uv() {
  local python venv=${uv%/bin/uv}
  if [[ -x $uv ]]; then return 0; fi
  for python in "python$python_version" python3; do
    if "$python" -c 'import ensurepip' 2>/dev/null; then
      "$python" -m venv --clear "$venv" &&
        "$venv/bin/pip" install --quiet --disable-pip-version-check -c "$root/tests/constraints.txt" uv
      return
    fi
  done
  echo "found neither uv nor a Python that can install it" >&2
  return 1
}

# print_versions DIRECTORY: prints the versions of Python and PyTorch in a virtual environment.
print_versions() {
  "$1/bin/python" -c 'import importlib.metadata, platform
print("Python", platform.python_version(), "and PyTorch", importlib.metadata.version("torch"))'
}

# create_venv DIRECTORY [PYTHON_VERSION]: creates a virtual environment, or keeps the packages of an existing one. uv tries to
# download a missing Python. Prints the remedy if that fails.
create_venv() {
  local version=${2:-$python_version}
  if install_uv && UV_HTTP_RETRIES=1 "$uv" venv --quiet --no-project --allow-existing --python "$version" "$1"; then return 0; fi
  cat >&2 <<REMEDY

Could not create an environment with Python $version. Install that version, so that python$version is on the PATH, and run
this command again. For example, use one of:
  uv python install $version
  pyenv install $version
  conda create -n tacit -c conda-forge python=$version && conda activate tacit
REMEDY
  return 1
}
