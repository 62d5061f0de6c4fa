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

// openCustodian starts the custodian of this process, on the database's log. Its device is a
// file here; a SmartCard-HSM or a PKCS#11 token is another URI.
func openCustodian(ctx context.Context, c config, keys *raftfsm.FSM, log *replicatedLog) (*node.Node, error) {
	dir := filepath.Join(c.dir, "custodian")
	device := url.URL{Path: filepath.Join(dir, "device")}
	custodian, err := keys.Start(ctx, log.raft, node.Config{
		Dir: dir, Name: c.name, Seal: c.seal, Logger: slog.Default(),
		Listen: net.JoinHostPort(c.peers[c.name], custodianPort),
		Socket: filepath.Join(dir, "socket"),
		OpenDevice: func(ctx context.Context, seal *hsm.Secret) (hsm.Token, error) {
			return drivers.OpenWith(ctx, "soft:"+device.EscapedPath(), seal)
		},
	})
	if err != nil {
		return nil, err
	}
	// A custodian without its seal secret waits for it on its socket. Meanwhile this process
	// could lead the database without being able to answer: so it ends, and another one leads.
	if reason := custodian.Sealed(); reason != nil {
		return nil, errors.Join(reason, keys.Close(ctx))
	}
	return custodian, nil
}
