#!/bin/bash
# Builds the images of tests/kubernetes with buildah, without pulling one. Run `cluster.sh DIR fetch` first.
#
#   images.sh DIR [NAME...]    write DIR/images/NAME.tar; the default is all of them
#
#   pause     localhost/pause:1
#   engine    localhost/engine:1, a Python with msgspec, which stands in for an engine's image
#   released  localhost/p2pkv:released, the sources of 1.5.0
#   current   localhost/p2pkv:VERSION and localhost/p2pkv:next, this checkout
#
# Debian 12 with its Python 3.11, the version of the vLLM environment, stands in for the Dockerfile's base image.
set -euo pipefail
[ $# -ge 1 ] || { sed -n '2,11s/^# \?//p' "$0" >&2; exit 2; }
[ $$ = 1 ] || exec flock "$1/images.lock" unshare --mount --pid --fork --kill-child --mount-proc bash "$0" "$@"
RELEASED=4faad22c
checkout=$(realpath "$(dirname "$0")/../..")
cd "$1" && shift
[ $# -gt 0 ] || set -- pause engine released current

mkdir -p images storage tmp root/{images,base,src,old,var/lib/containers}
mount --bind root root
for each in images:images base:base storage:var/lib/containers tmp:var/tmp /dev:dev /proc:proc /sys:sys; do
  mount --rbind "${each%:*}" "root/${each#*:}"
done
mount --bind -o ro "$checkout" root/src
mount -t tmpfs none root/run
mkdir root/run/{released,empty}
if [[ " $* " = *" released "* ]]; then # With the checkout's Dockerfile and pins, so that both images share the large layers.
  git -C "$checkout" -c tar.umask=user archive $RELEASED | tar -C root/run/released -x
  cp -r "$checkout"/{images,requirements} root/run/released
fi
for file in resolv.conf hosts; do cat /etc/$file >root/etc/$file; done
cp /etc/ssl/certs/ca-certificates.crt base/etc/pip.crt
cd root && pivot_root . old && umount -l /old

exec env -i PATH=/usr/sbin:/usr/bin BUILDAH_ISOLATION=chroot BUILDAH_FORMAT=docker bash -euo pipefail -s "$@" <<'END'
build() { buildah build --pull=never --layers --ulimit nofile=4096:4096 --ulimit nproc=4096:4096 -t "$1" "${@:2}"; }
build_p2pkv() { (cd "$2" && build "$1" --jobs 2 --build-arg BASE=localhost/python:3.11 -f images/Dockerfile . </dev/null); }
save() { # NAME IMAGE [SECOND_TAG]
  local archive=/images/$1.partial id
  id=$(buildah images --quiet --no-trunc "$2")
  [ ! -e "/images/$1.tar" ] || [ "$(cat "/images/$1.id")" != "$id" ] || return 0
  rm -f "$archive" && buildah push -q "$2" "docker-archive:$archive:localhost/$2"
  if [ $# = 3 ]; then # buildah writes one tag per archive.
    tar -xOf "$archive" manifest.json | sed "s|\"RepoTags\":\[|&\"localhost/$3\",|" >/run/manifest.json
    tar --delete -f "$archive" manifest.json && tar -rf "$archive" -C /run manifest.json
  fi
  mv "$archive" "/images/$1.tar" && echo "$id" >"/images/$1.id"
}

build python:3.11 -f - /base <<'IMAGE'
FROM scratch
COPY . /
ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin PIP_CERT=/etc/pip.crt
RUN printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d \
  && echo force-unsafe-io >/etc/dpkg/dpkg.cfg.d/unsafe-io \
  && apt-get update && apt-get install --yes --no-install-recommends python3-dev python3-pip python3-venv libnuma1 libgomp1 \
  && apt-get clean && rm -rf /var/lib/apt/lists/* /usr/lib/python3.11/EXTERNALLY-MANAGED /usr/lib/python3.11/config-*/*.a
IMAGE

for name; do
  case $name in
  pause)
    printf 'FROM scratch\nCOPY busybox /sleep\nCOPY tini-static /\nENTRYPOINT ["/tini-static", "/sleep", "inf"]' | build pause:1 -f - /usr/bin
    save pause pause:1
    ;;
  engine)
    printf 'FROM localhost/python:3.11\nRUN pip install --no-cache-dir %s' "$(grep -o '^msgspec==[^ ]*' /src/requirements/lock.txt)" |
      build engine:1 -f - /run/empty
    save engine engine:1
    ;;
  released)
    build_p2pkv p2pkv:released /run/released
    save released p2pkv:released
    ;;
  current)
    build_p2pkv p2pkv:next /src
    save current p2pkv:next "p2pkv:$(sed -n 's/^version = "\(.*\)"/\1/p' /src/pyproject.toml)"
    ;;
  *) echo "error: unknown image $name" >&2 && exit 2 ;;
  esac
done
END
