package main

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/url"
	"path/filepath"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/raftfsm"
)

// openCustodian starts the embedded custodian node on the database's Raft log. This example uses a software device,
// which is stored in a file. To use a SmartCard-HSM or a PKCS #11 token, change the device URI.
func openCustodian(ctx context.Context, c config, keys *raftfsm.FSM, log *replicatedLog) (*node.Node, error) {
	dir := filepath.Join(c.dir, "custodian")
	device := url.URL{Path: filepath.Join(dir, "device")}
	custodian, err := keys.Start(ctx, log.raft, node.Config{
		Dir: dir, Name: c.name, Seal: c.sealSource, Logger: slog.Default(),
		Listen: net.JoinHostPort(c.peers[c.name], custodianPort),
		Socket: filepath.Join(dir, "socket"),
		OpenDevice: func(ctx context.Context, seal *hsm.Secret) (hsm.Token, error) {
			return drivers.OpenWith(ctx, "soft:"+device.EscapedPath(), seal)
		},
	})
	if err != nil {
		return nil, err
	}

	// The seal secret encrypts the node's secrets on disk. Without it the node is sealed, and waits for the secret on
	// its socket. Meanwhile this process could become the leader without being able to serve requests, so it exits.
	if sealedErr := custodian.Sealed(); sealedErr != nil {
		closeErr := keys.Close(ctx)
		return nil, errors.Join(sealedErr, closeErr)
	}
	return custodian, nil
}
