package node

import (
	"context"
	"net"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// Shares returns the status of this node's shares of the DKEK, oldest first. It returns nil while the node is
// sealed.
func (n *Node) Shares() []ShareStatus {
	if n.Sealed() != nil {
		return nil
	}
	var list []ShareStatus
	for _, share := range n.shares.Status() {
		list = append(list, ShareStatus(share))
	}
	return list
}

// Releases returns this node's own journal of the shares that it has sent out, oldest first. It returns an error
// if the node is sealed or the journal is damaged.
func (n *Node) Releases() ([]ReleaseNote, error) {
	if err := n.Sealed(); err != nil {
		return nil, err
	}
	notes, err := n.shares.Journal.List()
	list := make([]ReleaseNote, len(notes))
	for i, note := range notes {
		list[i] = ReleaseNote(note)
	}
	return list, err
}

// Distrust returns the integrity problems in this node's local records: whatever is damaged or contradicts the
// replicated log. The errors are worded for status output. The result is empty if there is no problem or the node
// is sealed. Distrust covers these records:
//
//   - the pinned operators and approval rules
//   - the journal of released shares: see [Node.Releases]
//   - the list of sharings that the node has tested in a device and signed a report on
//   - the proofs, which are the signed evidence that a sharing works
//   - the reservations of key slots in the device
func (n *Node) Distrust() []error {
	if n.Sealed() != nil {
		return nil
	}
	_, releasesErr := n.Releases()
	problems := []error{
		n.pins.SyncErr(), releasesErr, n.shares.ReportedFileErr(), n.device.Slots().ReservationFileErr(),
	}
	problems = append(problems, n.shares.DamagedProofs()...)
	problems = append(problems, n.keys.Load().Rules().SyncErrs()...)
	if m, err := n.local.Membership(); err == nil {
		// Find the releases that are in the log but not in the journal. Those since the log was opened are
		// skipped, because they may still be in progress.
		problems = append(problems, n.shares.Journal.MissingRecords(m.State.State(), m.Log.LastIndexAtOpen())...)
	}
	return slices.DeleteFunc(problems, func(err error) bool { return err == nil })
}

// ShareStatus describes one of this node's shares, as of the most recent check.
type ShareStatus struct {
	// Epoch and Attempt identify the sharing (the division of the DKEK) to which the share belongs.
	Epoch, Attempt uint64
	// Err is the reason why the share is unusable, or nil. An unusable share is retained. To replace it, run a
	// reshare, which needs a threshold of intact shares.
	Err error
	// Proven reports whether this node has itself verified the proof of the sharing.
	Proven bool
}

// ReleaseNote is the journal record of one share that left this node. It is written and synced before the share
// is encrypted for its recipient.
type ReleaseNote struct {
	Ceremony  fsm.CeremonyID     `cbor:"1,keyasint"`
	Open      dkek.Hash          `cbor:"2,keyasint"` // fsm.HashCeremonyRequest of what was approved
	Recipient dkek.Holder        `cbor:"3,keyasint"`
	Purpose   fsm.ReleasePurpose `cbor:"4,keyasint"`
	Key       dkek.Hash          `cbor:"5,keyasint"` // hash of the HPKE key that the share was encrypted to
	Epoch     uint64             `cbor:"6,keyasint"`
	Attempt   uint64             `cbor:"7,keyasint"`
	Index     uint64             `cbor:"8,keyasint"` // log index of the Release command
	Time      int64              `cbor:"9,keyasint"` // by this node's clock, Unix milliseconds
	// Cites, if not zero, is an earlier provision ceremony whose approvals also covered this release.
	Cites fsm.CeremonyID `cbor:"10,keyasint"`
}

// DialSocket returns an in-memory connection to the node's API, with the permissions of its Unix socket. It
// works even if [Config] specifies no socket. Use it as a client's DialSocket function, so that package operator
// can write and enter share files at this node.
func (n *Node) DialSocket(context.Context) (net.Conn, error) { return n.api.DialSocket() }
