package safety

import (
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// DiskReveals describes what somebody obtains from a node's data directory together with its seal secret. Every
// message about such a theft takes its words from here. software reports whether the node's device is a file.
func DiskReveals(software bool, share api.SoleShare) string {
	switch {
	case software:
		return "the DKEK, and this node's share"
	case share == api.SoleShareStored:
		return "the DKEK"
	case share == api.SoleShareWithheld:
		return "this node's key, but no DKEK"
	}
	return "this node's share"
}

// WithSoleShare corrects the description of a seal secret's weakness for a node with a sole share. Such a description
// is written before the node has opened its shares, and assumes an ordinary share.
func WithSoleShare(weakness string, share api.SoleShare) string {
	return strings.Replace(weakness, DiskReveals(false, api.SoleShareNone), DiskReveals(false, share), 1)
}

// UsesDKEK reports whether a ceremony of this kind can need the shares of an existing DKEK.
func UsesDKEK(kind fsm.CeremonyKind) bool {
	switch kind {
	case fsm.CeremonyProvision, fsm.CeremonyReshare, fsm.CeremonyDrill, fsm.CeremonyEscrow, fsm.CeremonyExport,
		fsm.CeremonyKeyImport, fsm.CeremonyRewrap:
		return true
	}
	return false
}

// SupplyTranscript is bound into the encryption of an escrow share that an operator supplies to a node.
const SupplyTranscript = "keycustodian v1 supply"
