#!/usr/bin/env bash
# emulated.sh COMMAND...: runs it where programs for aarch64 start under qemu-user, also those that
# other programs start. The emulator is registered in a user namespace of its own, which needs root
# and Linux 6.7. All users keep their numbers there, because some tests act as a second one.
set -eu
case ${EMULATED_STAGE:-} in
    '')
        outer=$(readlink /proc/$$/ns/user)
        {
            while [ "$(readlink /proc/$$/ns/user)" = "$outer" ]; do sleep 0.02; done
            for map in uid_map gid_map; do echo '0 0 65536' >/proc/$$/$map || kill $$; done
        } &
        EMULATED_STAGE=unmapped exec unshare --user --mount bash "$0" "$@" ;;
    unmapped)    # only an exec after the mapping gives root's rights
        until grep -q . /proc/$$/gid_map; do sleep 0.02; done
        EMULATED_STAGE=mapped exec bash "$0" "$@" ;;
    mapped)
        unset EMULATED_STAGE
        mount -t binfmt_misc none /proc/sys/fs/binfmt_misc
        cat /usr/lib/binfmt.d/qemu-aarch64.conf >/proc/sys/fs/binfmt_misc/register
        exec "$@" ;;
esac
