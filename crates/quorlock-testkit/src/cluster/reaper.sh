# Cleans up after a test process, however it exits. Waits until the pipe from that process is
# closed, then removes its servers, containers, networks and files.
#
# $1  The directory of the test process. Each */pid file holds the PID of a server. A file named
#     `containers` exists if the process used the container engine.
# $2  The ID of the run, which is the value of the `quorlock-testkit.run` label.
# $3  If this is `containers`, only remove the run's containers and networks, and ignore $1.

trap '' INT TERM HUP
while read -r _; do :; done

remove_servers() {
  for file in "$1"/*/pid; do
    [ -f "$file" ] || continue
    pid=$(cat "$file")
    # The PID may have been reused, so check that the process is running in the server's directory.
    if [ ! -e /proc/self/cwd ] || [ "$(readlink "/proc/$pid/cwd")" = "${file%/pid}" ]; then
      kill -KILL "$pid"
    fi
  done
}

remove_containers() {
  ids=$(docker ps -aq --filter "label=quorlock-testkit.run=$1")
  [ -z "$ids" ] || docker rm -f -v $ids
  ids=$(docker network ls -q --filter "label=quorlock-testkit.run=$1")
  [ -z "$ids" ] || docker network rm $ids
}

if [ "$3" = containers ]; then
  remove_containers "$2"
  exit
fi

# Make several passes, because a server that was starting when the test process exited may appear a
# moment later.
for pause in 0 0.5 2; do
  sleep "$pause"
  remove_servers "$1"
  if [ -f "$1/containers" ]; then
    remove_containers "$2"
  elif [ "$pause" = 0.5 ]; then
    break
  fi
done
rm -rf "$1"
