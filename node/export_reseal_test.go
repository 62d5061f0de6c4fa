package node

import (
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/share"
)

// Changing makes the files call f before every change. f may refuse the change.
func (m *Memory) Changing(f func(name string) error) {
	if f == nil {
		m.files.OnChange(nil)
		return
	}
	m.files.OnChange(func(name string, _ []byte) error { return f(name) })
}

// OpensUnder returns which files of a node open under a seal secret.
func (m *Memory) OpensUnder(id dkek.NodeID, seal *secret.Bytes) map[string]bool {
	box := func(purpose string) *secret.Box {
		b, err := secret.NewBox(seal, purpose)
		if err != nil {
			panic(err)
		}
		return b
	}
	opens := map[string]bool{}
	note := func(name string, is bool) {
		if is {
			opens[name] = true
		}
	}
	_, err := local.ReadIdentity(&m.files, box(local.NodeKeyBox))
	note(local.IdentityFile, err == nil)
	note("pins", approval.PinsOpenForTest(m.Content("pins"), id, seal))
	note("releases", share.ReleasesOpenForTest(m.Content("releases"), id, seal))
	for _, name := range m.Files("shares") {
		file, err := dkek.ParseShareFile(m.Content(name))
		if err == nil {
			_, err = file.Open(box(dkek.SealPurpose))
		}
		note(name, err == nil)
	}
	note("pin-rejected", device.RejectedOpenForTest(m.Content("pin-rejected"), id, seal))
	former, err := formerSeal(&m.files, seal)
	note(resealFile, err == nil && former != nil)
	return opens
}

// ShareErr returns what is wrong with a share of this node.
func (n *Node) ShareErr() error {
	if err := n.shares.Check(); err != nil {
		return err
	}
	for _, held := range n.shares.Shares() {
		if held.Err != nil {
			return held.Err
		}
	}
	return nil
}
