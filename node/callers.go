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
	CallerMember   = local.CallerMember   // another node, acting on its own behalf
	CallerOperator = local.CallerOperator // an operator's key
	CallerClient   = local.CallerClient   // a client's key
)

// Caller identifies the sender of a request, as authenticated by the connection.
type Caller struct {
	Kind        CallerKind
	Fingerprint dkek.Fingerprint
	Name        string
}

func (c Caller) toLocal() local.Caller {
	return local.Caller{Kind: c.Kind, Fingerprint: c.Fingerprint, Name: c.Name}
}

// keyOperationCaller converts the caller of a key operation to its internal form.
//
// A login (a client that authenticates with JWTs) needs a workload identity to request approvals, and normally takes
// it from its session. The host program has no session. If it calls as a login, it therefore acts as the workload
// with the empty subject, which no session can have.
func (n *Node) keyOperationCaller(c Caller) local.Caller {
	caller := c.toLocal()
	if n.local.View().AuthOf(c.Fingerprint) == fsm.AuthLogin {
		caller.Workload.ID = fsm.SubjectID("")
	}
	return caller
}

func publicCaller(c local.Caller) Caller {
	return Caller{Kind: c.Kind, Fingerprint: c.Fingerprint, Name: c.Name}
}

// ScratchLabel is the token label that marks a device as a scratch device, which the node may erase.
// See [Config.OpenScratch].
const ScratchLabel = ceremony.ScratchLabel
