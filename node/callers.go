package node

import (
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// CallerKind is an integer that classifies a [Caller] by how it was authenticated. The zero value is an
// unknown caller. Its String method returns a description for use in messages.
type CallerKind = local.CallerKind

// The kinds of callers.
const (
	CallerSelf     = local.CallerSelf     // the program that this node runs in
	CallerSocket   = local.CallerSocket   // the administrator of this machine, over the unix socket
	CallerMember   = local.CallerMember   // another node, for itself
	CallerOperator = local.CallerOperator // an operator's key
	CallerClient   = local.CallerClient   // a client's key
)

// Caller is the sender of a request, as far as the connection proves it.
type Caller struct {
	Kind        CallerKind
	Fingerprint dkek.Fingerprint
	Name        string
}

func (c Caller) toLocal() local.Caller {
	return local.Caller{Kind: c.Kind, Fingerprint: c.Fingerprint, Name: c.Name}
}

// keyOperationCaller converts the caller of a key operation. The embedding program has no session, so if it calls as a login, it
// is the workload with the empty subject, which no session has. Without a workload it could request no approval.
func (n *Node) keyOperationCaller(c Caller) local.Caller {
	caller, view := c.toLocal(), n.local.View()
	if view.CommandVersion() >= fsm.WorkloadsSince && view.AuthOf(c.Fingerprint) == fsm.AuthLogin {
		caller.Workload.ID = fsm.SubjectID("")
	}
	return caller
}

func publicCaller(c local.Caller) Caller {
	return Caller{Kind: c.Kind, Fingerprint: c.Fingerprint, Name: c.Name}
}

// ScratchLabel marks a token for [Config.OpenScratch]: such a token is erased.
const ScratchLabel = ceremony.ScratchLabel
