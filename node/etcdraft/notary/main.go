// Command notary is an example of embedding keycustodian in a program that uses etcd's raft. It records texts in a
// replicated register, and signs each one. The signing key is protected and replicated by custodians: nodes that
// run inside the program's processes and share its Raft log. Run notary -h to see what the example omits.
//
// Build the program with GOEXPERIMENT=runtimesecret, or temporary copies of secrets stay in its memory.
//
// Start with the function open in this file. notary.go contains the Raft loop and the replicated state. raft.go and
// http.go contain the storage and the transport that any program built on etcd's raft needs.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"

	"go.etcd.io/raft/v3"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/etcdraft"
	"github.com/keycustodian/keycustodian/transport"
)

const usage = `notary runs one process of a replicated register that records and signs texts.

  notary --dir D/a --name a --peers a=127.0.0.1,b=127.0.0.2,c=127.0.0.3 --seal-source file:F

Each process needs its own loopback address. It serves HTTP on port 7300, and its
embedded keycustodian node listens on port 7400. Set up and manage these nodes with
nodectl through the socket DIR/custodian/socket. For the commands, see
docs/integration/embedding.md#use-your-databases-raft-log.
Then create a key and submit a text. The response is its number and signature:

  nodectl key create notary --type ecdsa-p256
  curl --data-binary @FILE http://127.0.0.1:7300/

This program is only an example. It has no access control or TLS, so it accepts
only loopback addresses. It cannot add or remove members, and it rewrites the
whole log for each entry.

`

// config is the configuration of one process.
type config struct {
	dir        string
	peers      []peer     // all processes, in the order of their Raft IDs, which start at 1
	selfID     uint64     // this process's Raft ID
	sealSource hsm.Source // the source of the secret that encrypts the custodian's secrets on disk
	socket     string     // the path of the custodian's Unix socket
	network    transport.Network
}

const (
	raftPort      = "7300" // also serves the notary's API
	custodianPort = "7400"
)

type peer struct{ name, address string }

func (c config) peerByID(id uint64) peer { return c.peers[id-1] }

func main() {
	signal.Ignore(syscall.SIGHUP, syscall.SIGPIPE) // keep running if the terminal or the reader of stderr goes away
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	c, err := parseFlags(os.Args[1:])
	if errors.Is(err, flag.ErrHelp) {
		return
	}
	if err == nil {
		err = run(ctx, c)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "notary:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, c config) error {
	if err := node.Harden(); err != nil {
		return err
	}
	n, err := open(ctx, c)
	if err != nil {
		return err
	}
	select {
	case err = <-n.failed:
	case <-ctx.Done():
	}
	return errors.Join(err, n.close())
}

// open starts the Raft node and the custodian. It does not clean up after an error, so the process must then exit.
//
// The replica is the custodian's state machine, to which the Raft loop applies the custodians' log entries. The
// replica must therefore exist before the loop starts, whereas the custodian may start later.
func open(ctx context.Context, c config) (*notary, error) {
	// Listen first, so that a second process with the same name fails before it touches the storage.
	listener, err := c.network.Listen(net.JoinHostPort(c.peerByID(c.selfID).address, raftPort))
	if err != nil {
		return nil, err
	}
	storage, snapshot, err := openStorage(filepath.Join(c.dir, "raft"))
	if err != nil {
		return nil, err
	}
	n := &notary{storage: storage, replica: node.NewReplica(), peers: newPeerClient(c), failed: make(chan error, 1)}
	if err := n.restore(snapshot); err != nil {
		return nil, err
	}

	settings := &raft.Config{
		ID: c.selfID, Storage: storage, Applied: snapshot.Metadata.Index,
		ElectionTick: 10, HeartbeatTick: 1, MaxSizePerMsg: 1 << 20, MaxInflightMsgs: 256,
		CheckQuorum: true, PreVote: true, StepDownOnRemoval: true,
	}
	raftNode := startRaft(settings, len(c.peers))
	n.log, err = etcdraft.New(raftNode, settings, etcdraft.Options{
		Tag:  tagCustodyEntry,
		Name: func(id uint64) string { return c.peerByID(id).name },
	})
	if err != nil {
		return nil, err
	}
	n.replica.Attach(n.log)
	n.start(listener)
	n.custodian, err = openCustodian(ctx, c, n.replica)
	return n, err
}

// openCustodian starts this process's custodian with a software device. To use a SmartCard-HSM or a PKCS #11 token,
// change the device URI.
func openCustodian(ctx context.Context, c config, replica *node.Replica) (*node.Node, error) {
	dir := filepath.Join(c.dir, "custodian")
	custodian, err := node.Open(ctx, node.Config{
		Replica: replica, Dir: dir, Name: c.peerByID(c.selfID).name, Seal: c.sealSource, Logger: slog.Default(),
		Listen: net.JoinHostPort(c.peerByID(c.selfID).address, custodianPort), Socket: c.socket, Network: c.network,
		OpenDevice: func(ctx context.Context, seal *hsm.Secret) (hsm.Token, error) {
			return drivers.OpenWith(ctx, "soft:"+filepath.Join(dir, "device"), seal)
		},
	})
	if err != nil {
		return nil, err
	}
	// A custodian that has no seal secret would wait for one to be entered. This program exits instead.
	if err := custodian.Sealed(); err != nil {
		return custodian, err
	}
	// Transfer Raft leadership away while this custodian has not joined the cluster, or its device is unusable.
	go custodian.HandOnLead(ctx)
	return custodian, nil
}

func parseFlags(args []string) (config, error) {
	c := config{network: transport.TCP()}
	flags := flag.NewFlagSet("notary", flag.ContinueOnError)
	flags.Usage = func() {
		fmt.Fprint(flags.Output(), usage)
		flags.PrintDefaults()
	}
	flags.StringVar(&c.dir, "dir", "", "store data in the directory `DIR`")
	self := flags.String("name", "", "`NAME` of this process; must be listed in --peers")
	peers := flags.String("peers", "",
		"`NAME=ADDRESS,...` of all processes; must be the same for each process, and must never change")
	seal := flags.String("seal-source", "",
		"source of the node's seal secret (32 random bytes): file:PATH, credential:NAME or fd:N")
	if err := flags.Parse(args); err != nil {
		return c, err
	}
	for text := range strings.SplitSeq(*peers, ",") {
		name, address, _ := strings.Cut(text, "=")
		if ip := net.ParseIP(address); ip == nil || !ip.IsLoopback() {
			return c, fmt.Errorf(
				"--peers: %q must be NAME=ADDRESS with a loopback address, because notary has no access control", text)
		}
		c.peers = append(c.peers, peer{name, address})
		if name == *self {
			c.selfID = uint64(len(c.peers))
		}
	}
	if c.dir == "" || c.selfID == 0 {
		return c, errors.New("--dir and --name are required, and the name must be listed in --peers")
	}
	c.socket = filepath.Join(c.dir, "custodian", "socket")
	var err error
	c.sealSource, err = hsm.ParseSource(*seal, "seal-source")
	return c, err
}
