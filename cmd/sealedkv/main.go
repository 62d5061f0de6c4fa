// Command sealedkv is a small replicated key-value database that encrypts the names and values in its Raft log and
// snapshots. Custodians protect its top-level key against disclosure and loss. They are keycustodian nodes that run
// inside the database's processes and share its log. The program is an example to copy from, and "sealedkv -h" lists
// what a production database would need in addition.
//
// Build the program with GOEXPERIMENT=runtimesecret, or temporary copies of secrets stay in its memory.
//
// Start with the function run. Each of these files then shows one part of such a program:
//
//   - table.go: the replicated state machine
//   - log.go: the Raft group
//   - custodian.go: the embedded node
//   - database.go: what is encrypted, and how
//   - api.go: the HTTP API
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/raftfsm"
)

const usage = `sealedkv is one process of a small replicated database that is encrypted at rest.

  sealedkv --dir D/a --name a --peers a=127.0.0.1,b=127.0.0.2,c=127.0.0.3 --seal-source file:F

Each process needs its own loopback address, and uses port 7200 for the API, 7300
for Raft and 7400 for its custodian (an embedded keycustodian node). Manage the
custodians like any other nodes, with nodectl and the socket DIR/custodian/socket.
docs/integration/embedding.md shows how to embed them in your own program.
The API has these requests:

  curl -L -T FILE   http://127.0.0.1:7200/values/NAME    put a value of up to 1 MiB
  curl -L           http://127.0.0.1:7200/values/NAME    get it
  curl -L -X DELETE http://127.0.0.1:7200/values/NAME    delete it
  curl -L           http://127.0.0.1:7200/values/        list the names
  curl -L -X POST   http://127.0.0.1:7200/rewrap         rewrap the data keys now, and wait for it
  curl -L -o FILE   http://127.0.0.1:7200/backup         back it up, with its custodians
  curl -L -T FILE   http://127.0.0.1:7200/backup         restore it, then: nodectl cluster restore
  curl -L -T FILE   http://127.0.0.1:7200/rows           restore only its values

sealedkv is only an example. It has no access control (every local user can read
and write), no TLS for the API or Raft (so it accepts only loopback addresses), and
no way to add or remove members. Anyone with access to its files can see how many
values there are, how long they are and which of them changed, and can replace the
files with old ones.

To try it, start three servers from a checkout of the repository:

  GOEXPERIMENT=runtimesecret go build -o bin/ ./cmd/sealedkv ./cmd/nodectl
  export PATH=$PWD/bin:$PATH NODECTL_CLUSTER=cluster.json NODECTL_KEY=alice.pem
  mkdir D && cd D
  start() {
    nodectl seal new --out $1.seal
    sealedkv --dir $1 --name $1 --seal-source file:$1.seal --peers a=127.0.0.1,b=127.0.0.2,c=127.0.0.3 2> $1.log &
    echo $! > $1.pid
  }
  start a; start b; start c

When they have started, set up a trial cluster with one operator and no escrow:

  nodectl person new alice --no-passphrase
  for n in a b c; do nodectl --addr unix:$n/custodian/socket node prepare --operator alice.person; done > codes
  nodectl cluster setup $(cat codes) alice.person --no-escrow --yes

Create the key that wraps the data keys:

  nodectl key create sealedkv --type aes-256 --usage encrypt,decrypt

Store a value:

  curl -fsSL --retry 5 -X PUT -d hello http://127.0.0.1:7200/values/greeting

Destroy server c, and start an empty one. A real database must also remove an
emptied server from its Raft group and add it again, because it has lost its votes.

  kill $(cat c.pid); wait $(cat c.pid); rm -r c c.seal
  start c

When it has started, replace its node:

  nodectl --addr unix:c/custodian/socket node prepare --cluster cluster.json > code
  nodectl node replace c --with $(cat code) --yes

Read the value, and then stop the servers with kill $(cat ?.pid):

  curl -fsSL --retry 5 http://127.0.0.1:7200/values/greeting

`

// Every process listens on these ports, at its own loopback address.
const (
	apiPort       = "7200"
	raftPort      = "7300"
	custodianPort = "7400"
)

// config holds the command-line settings of a process.
type config struct {
	dir        string
	name       string
	peers      map[string]string // maps the name of every process, including this one, to its address
	sealSource hsm.Source        // supplies the custodian's seal secret
}

func main() {
	signal.Ignore(syscall.SIGHUP, syscall.SIGPIPE) // keep running if the terminal or the output pipe closes
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	c, err := parseFlags(os.Args[1:])
	if err == nil {
		err = node.Harden() // protects the secrets in this process's memory
	}
	if err == nil {
		err = run(ctx, c, func(keys *raftfsm.FSM) sealer { return keys })
	}
	if errors.Is(err, flag.ErrHelp) {
		return
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "sealedkv:", err)
		os.Exit(1)
	}
}

// run starts Raft and the custodian, and then serves the API. Raft can start first because applying the log needs no
// key (see table). Tests use sealerOf to turn encryption off.
func run(ctx context.Context, c config, sealerOf func(*raftfsm.FSM) sealer) error {
	rows := newTable()
	// keys is the complete state machine. To rows it adds the custodians' state and the data keys, which encrypt the
	// rows and are themselves wrapped by the key named custodianKey. The Split functions let it read entries and
	// snapshots in sealedkv's legacy format.
	keys := raftfsm.New(rows, raftfsm.Config{
		Key: custodianKey, SplitEntry: splitLegacyEntry, SplitSnapshot: splitLegacySnapshot,
	})
	log, err := openLog(c, keys)
	if err != nil {
		return err
	}
	defer log.close()
	custodian, err := openCustodian(ctx, c, keys, log)
	if err != nil {
		return err
	}
	defer keys.Close(context.WithoutCancel(ctx))
	db := &database{log: log, rows: rows, sealer: sealerOf(keys)}
	return serve(ctx, c, newHandler(c, db, keys), custodian)
}

func parseFlags(args []string) (config, error) {
	c := config{peers: map[string]string{}}
	flags := flag.NewFlagSet("sealedkv", flag.ContinueOnError)
	flags.Usage = func() {
		fmt.Fprint(flags.Output(), usage)
		flags.PrintDefaults()
	}
	flags.StringVar(&c.dir, "dir", "", "store data in the directory `DIR`")
	flags.StringVar(&c.name, "name", "", "`NAME` of this process, as listed in --peers")
	peers := flags.String("peers", "",
		"`NAME=ADDRESS,...` of all processes; must be the same for each process, and cannot be changed")
	seal := flags.String("seal-source", "", "source of the custodian's seal secret (32 random bytes): "+
		"file:PATH, credential:NAME or fd:N; do not store it on the same disk as --dir, and keep a copy elsewhere")
	if err := flags.Parse(args); err != nil {
		return c, err
	}
	for peer := range strings.SplitSeq(*peers, ",") {
		name, address, _ := strings.Cut(peer, "=")
		if ip := net.ParseIP(address); ip == nil || !ip.IsLoopback() {
			return c, fmt.Errorf(
				"peers: %q must be NAME=ADDRESS with a loopback address, because the API has no authentication",
				peer)
		}
		c.peers[name] = address
	}
	if c.dir == "" || c.peers[c.name] == "" {
		return c, errors.New("--dir and --name are required; --name must be one of the names in --peers")
	}
	var err error
	if c.dir, err = filepath.Abs(c.dir); err != nil {
		return c, err
	}
	c.sealSource, err = hsm.ParseSource(*seal, "seal-source")
	return c, err
}
