package local

import (
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
)

// HostDataKeys returns the data keys of the host program, and the key in view that wraps them. It returns false if
// that key does not exist, or if the node knows of no data keys because the program does not use package raftfsm.
func (n *Node) HostDataKeys(view *fsm.View) (hostlog.DataKeys, *fsm.Key, bool) {
	if n.config.HostReplica == nil {
		return nil, nil, false
	}
	dataKeys, ok := hostlog.DataKeysOf(hostlog.AttachedLog(n.config.HostReplica))
	if !ok {
		return nil, nil, false
	}
	key, ok := view.Key(dataKeys.KeyName())
	return dataKeys, key, ok
}
