package node

import (
	"errors"

	"github.com/hashicorp/raft"
)

// Watch calls f before every change of a file, with the content before the change, or nil
// if there is no such file. A start appears as a change of "lock".
func (m *Memory) Watch(f func(name string, before []byte)) {
	m.files.OnChange(func(name string, before []byte) error {
		f(name, before)
		return nil
	})
}

// Applied returns the index of the last command in the node's state; 0 outside a cluster.
func (n *Node) Applied() uint64 {
	if c, err := n.local.Membership(); err == nil {
		return c.Log.AppliedIndex()
	}
	return 0
}

// Commands calls f for each command in the log up to an index.
func (m *Memory) Commands(to uint64, f func(index uint64, command []byte)) error {
	first, err := m.log.Log.FirstIndex()
	if err != nil || first != 1 {
		return errors.Join(err, errors.New("the log does not begin at its first entry"))
	}
	for i := first; i <= to; i++ {
		var entry raft.Log
		if err := m.log.Log.GetLog(i, &entry); err != nil {
			return err
		}
		if entry.Type == raft.LogCommand {
			f(i, entry.Data)
		}
	}
	return nil
}
