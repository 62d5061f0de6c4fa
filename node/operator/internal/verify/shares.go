package verify

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// This file checks the ceremonies that deal or release shares of the DKEK. In each function, req is
// the ceremony request that an untrusted node has written for the operator to sign. Whoever receives
// a threshold of shares can reconstruct the DKEK, so the receivers must be those that the operator
// intended.
//
// A "create" is the ceremony that deals the cluster's first sharing. A reshare deals a later one, and
// a rekey begins with a reshare that deals a new DKEK. Both kinds carry a dealing plan, req.Plan.
// Instead of generating the DKEK or using the holders' shares, they can read the DKEK from share files,
// which people keep outside the cluster and enter at the dealers.

// A SharingSpec describes the sharing that an operator has requested from a create or a reshare.
type SharingSpec struct {
	// Holders are the members that get a share. A nil slice means all members.
	Holders []api.Endpoint
	// MinThreshold is the lowest acceptable threshold. Whatever its value, the threshold must also
	// be a majority of the holders.
	MinThreshold int
	// ShareFiles is set if the DKEK is read from share files. It specifies how many files are
	// entered at which member, identified by node ID.
	ShareFiles []api.ImportPart
	// Change is the requested effect on the DKEK itself.
	Change DKEKChange
}

// A DKEKChange describes what a reshare does besides replacing the shares. The zero value means
// that it does nothing else.
type DKEKChange struct {
	Rekey      bool   // the reshare replaces the DKEK with a new one
	RetiredKCV string // the check value of the former DKEK that the reshare retires, or ""
}

// DealingPlan checks that req, which must be a create or a reshare, deals the sharing that want
// describes. Without this check, a node could have all shares dealt to itself. members lists all
// members of the cluster.
func DealingPlan(req *fsm.CeremonyRequest, members []api.Endpoint, want SharingSpec) error {
	change := DKEKChange{Rekey: req.Plan.IsRekey()}
	if req.Retire != (dkek.KCV{}) { // Retire is the check value of the former DKEK to retire, if any
		change.RetiredKCV = req.Retire.String()
	}
	if change != want.Change {
		return errors.New("the node's proposal differs from your request in replacing or retiring the DKEK, " +
			"and must not be approved")
	}

	if want.Holders == nil {
		want.Holders = members
	}
	if err := checkHolders(req.Plan.Holders, req.Plan.Threshold, want.Holders, want.MinThreshold); err != nil {
		return err
	}

	// req.Files is empty unless the DKEK is read from share files. A node must not add files that the
	// operator did not request. In a create, the node could supply the files itself, and would then know
	// the DKEK. In a reshare, the files could change the DKEK's recorded origin to "imported".
	switch {
	case len(want.ShareFiles) > 0:
		return checkShareFileCounts(req, members, want.ShareFiles)
	case len(req.Files) == 0:
		return nil
	case req.Kind == fsm.CeremonyReshare:
		return errors.New("the node proposed to use share files instead of the holders' shares, " +
			"which you did not request")
	}
	return errors.New("the node proposed to import a DKEK instead of generating a new one; " +
		"someone else may know that DKEK")
}

// checkHolders checks that the holders in got are exactly the members in want, and that threshold
// is both a majority of them and at least minThreshold.
func checkHolders(got []dkek.Holder, threshold int, want []api.Endpoint, minThreshold int) error {
	isHolder := map[string]bool{}
	for _, holder := range got {
		isHolder[holder.Node.String()] = true
	}
	for _, member := range want {
		if !isHolder[member.ID] {
			return fmt.Errorf("the node's proposal leaves %s without a share of the DKEK", member.Name)
		}
	}
	if len(got) != len(want) {
		return fmt.Errorf("the node proposed %s instead of %d", words.Count(len(got), "share holder"), len(want))
	}
	if required := max(minThreshold, len(got)/2+1); threshold < required {
		return fmt.Errorf("the node proposed a threshold of %d, but at least %d is required", threshold, required)
	}
	return nil
}

// checkShareFileCounts checks that req expects the number of share files that parts specifies at
// each member, and none at other nodes.
func checkShareFileCounts(req *fsm.CeremonyRequest, members []api.Endpoint, parts []api.ImportPart) error {
	got, want := map[string]int{}, map[string]int{} // numbers of files, by node ID
	for _, part := range parts {
		want[part.Node] = part.Files
	}
	// Files[i] belongs to Dealers[i]. fsm.ParseCeremonyRequest has checked the lengths.
	for i := range req.Files {
		got[req.Plan.Dealers[i].Node.String()] = req.Files[i]
	}

	for _, member := range members {
		if got[member.ID] != want[member.ID] {
			return fmt.Errorf("the node proposed to read %s at %s, but you specified %d",
				words.Count(got[member.ID], "share file"), member.Name, want[member.ID])
		}
	}
	if len(got) != len(want) {
		return errors.New("the node proposed to read share files at nodes that you did not specify")
	}
	return nil
}

// SuccessorReshare checks the reshare, if any, that is to follow the provision req. When a new node
// replaces a member, the node is first provisioned, and a reshare then makes it a holder in place of
// that member. The provision announces the reshare in req.Successor, and its approvals cover both.
//
// If replaced is zero, there must be no such reshare. Otherwise the reshare must deal shares to all
// members except replaced, and its threshold must be a majority of them.
func SuccessorReshare(req *fsm.CeremonyRequest, members []api.Endpoint, replaced api.Endpoint) error {
	switch {
	case replaced.ID == "" && req.Successor == nil:
		return nil
	case replaced.ID == "":
		return errors.New("the node proposed an additional reshare, which you did not request")
	case req.Successor == nil || req.Successor.Replaced.String() != replaced.ID:
		return fmt.Errorf("the node's proposal omits the reshare that invalidates the share of %s", replaced.Name)
	}
	remaining := slices.DeleteFunc(slices.Clone(members), func(m api.Endpoint) bool { return m.ID == replaced.ID })
	return checkHolders(req.Successor.Holders, req.Successor.Threshold, remaining, 0 /* minThreshold */)
}

// Recipients checks that the nodes to which req sends shares are exactly targets. It compares both
// the node IDs and the fingerprints of the node keys.
func Recipients(req *fsm.CeremonyRequest, targets ...api.Endpoint) error {
	recipients, err := trust.VerifiedRecipients(req)
	if err != nil {
		return err
	}
	// Each recipient is a statement in which Node identifies the receiving node by its ID and its key.
	var names []string
	matches := len(recipients) == len(targets)
	for _, target := range targets {
		names = append(names, target.Name)
		matches = matches && slices.ContainsFunc(recipients, func(r *fsm.RecipientStatement) bool {
			return r.Node.Node.String() == target.ID && r.Node.Fingerprint.String() == target.Fingerprint
		})
	}
	if !matches {
		return fmt.Errorf("the node proposed to send DKEK shares to recipients other than %s, "+
			"which could expose the DKEK",
			strings.Join(names, " and "))
	}
	return nil
}

// Rewrap checks the ceremony of a rekey that wraps every key under the new DKEK. hosts lists the
// members that are to perform it: first the writer, which stores the new wrapped keys, and then the
// member that checks them, if any. Shares must be sent to exactly these members.
func Rewrap(req *fsm.CeremonyRequest, hosts []api.Endpoint) error {
	if req.Rewrap.Writer.String() != hosts[0].ID {
		return fmt.Errorf("the node proposed to rewrap the keys on a node other than %s; "+
			"that host would see every key", hosts[0].Name)
	}
	return Recipients(req, hosts...)
}

// Escrow checks the terms of an escrow, which deals shares to people instead of nodes. It must have
// the requested threshold and exactly the requested people, each with the requested encryption key
// (Recipient). Where want names the node that writes a person's file, that must match too.
func Escrow(terms *fsm.Escrow, want api.EscrowRequest) error {
	if len(terms.People) != len(want.People) || terms.Plan.Threshold != want.Threshold {
		return fmt.Errorf("the node proposed an escrow for %d people with threshold %d, which you did not request",
			len(terms.People), terms.Plan.Threshold)
	}
	for _, person := range want.People {
		got, ok := terms.Person(person.Name)
		switch {
		case !ok:
			return fmt.Errorf("the node's proposal leaves %s without a share of the DKEK", person.Name)
		case got.Recipient != person.Recipient:
			return fmt.Errorf("the node proposed to encrypt the share of %s to the wrong escrow key %s; "+
				"whoever has that key could read the share",
				person.Name, got.Recipient)
		case person.Node != "" && got.Writer.String() != person.Node:
			return fmt.Errorf("the node proposed to write the escrow file of %s on the wrong node", person.Name)
		}
	}
	return nil
}

// ExportHolders checks an export of the DKEK to share files. req.Quorum lists the holders that write
// the files, and has nothing to do with a Raft quorum. It must contain exactly the members in holders.
// If holders is nil, the node may choose them.
func ExportHolders(req *fsm.CeremonyRequest, holders []api.Endpoint) error {
	for _, holder := range holders {
		if !slices.ContainsFunc(req.Quorum, func(id dkek.NodeID) bool { return id.String() == holder.ID }) {
			return fmt.Errorf("the node's proposal omits %s from the holders that write share files", holder.Name)
		}
	}
	if holders != nil && len(req.Quorum) != len(holders) {
		return fmt.Errorf("the node proposed to export share files from %s instead of %d",
			words.Count(len(req.Quorum), "holder"), len(holders))
	}
	return nil
}
