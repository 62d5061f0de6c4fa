package raftfsm_test

import (
	"context"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/raftfsm"
)

type database struct {
	*raftfsm.FSM // provides Backup, RestoreBackup, LoadBackup, Rewrap and Close

	rows    *store                             // your state machine, unchanged
	newRaft func(raft.FSM) (*raft.Raft, error) // calls node.NewRaft in place of raft.NewRaft
}

func nodeConfig(serverID, dir, address string, seal hsm.Source) node.Config {
	return node.Config{
		Name: serverID, Dir: dir, Listen: address, Socket: dir + "/socket", Seal: seal,
		OpenDevice: func(ctx context.Context, seal *hsm.Secret) (hsm.Token, error) {
			return drivers.OpenWith(ctx, "soft:"+dir+"/device", seal)
		},
	}
}

func (d *database) start(ctx context.Context, config node.Config) (*node.Node, error) {
	d.FSM = raftfsm.New(d.rows, raftfsm.Config{Key: "rows"})
	r, err := d.newRaft(d.FSM)
	if err != nil {
		return nil, err
	}
	return d.Start(ctx, r, config)
}

func (d *database) set(ctx context.Context, row string, value []byte) error {
	sealed, err := d.Seal(ctx, value, []byte(row))
	if err != nil {
		return err
	}
	_, err = d.Propose(ctx, setEntry(row, sealed), sealed)
	return err
}

func (d *database) get(ctx context.Context, row string) ([]byte, error) {
	return d.Open(ctx, d.rows.get(row), []byte(row))
}
