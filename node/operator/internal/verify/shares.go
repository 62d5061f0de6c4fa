package verify

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// SharingSpec is the sharing that a create or reshare is asked for.
type SharingSpec struct {
	Holders      []api.Endpoint   // nil is all members
	MinThreshold int              // the lowest that is accepted; a majority is needed in any case
	ShareFiles   []api.ImportPart // where share files are entered, by ID
	Change       DKEKChange
}

// DKEKChange is what a reshare does to the DKEK itself. Zero is nothing.
type DKEKChange struct {
	Rekey      bool
	RetiredKCV string // the check value of the former DKEK
}

// DealingPlan checks the plan of a create or reshare. Without the check a node could have all shares dealt to itself.
func DealingPlan(o *fsm.CeremonyRequest, members []api.Endpoint, want SharingSpec) error {
	planned := DKEKChange{Rekey: o.Plan.IsRekey()}
	if o.Retire != (dkek.KCV{}) {
		planned.RetiredKCV = o.Retire.String()
	}
	if planned != want.Change {
		return errors.New("the node would replace or retire the DKEK otherwise than was asked for")
	}
	if want.Holders == nil {
		want.Holders = members
	}
	if err := checkHolders(o.Plan.Holders, o.Plan.Threshold, want.Holders, want.MinThreshold); err != nil {
		return err
	}
	// A node that supplied share files for a create would know the DKEK. At a reshare they would mark it as imported.
	switch {
	case len(want.ShareFiles) > 0:
		return checkShareFileCounts(o, members, want.ShareFiles)
	case len(o.Files) == 0:
		return nil
	case o.Kind == fsm.CeremonyReshare:
		return errors.New("the node would take share files instead of the holders' shares")
	}
	return errors.New("the node would import a DKEK, not deal a new one")
}

// checkHolders checks that exactly the wanted members get shares, with a threshold of at least minimum and a majority.
func checkHolders(got []dkek.Holder, threshold int, want []api.Endpoint, minimum int) error {
	planned := map[string]bool{}
	for _, h := range got {
		planned[h.Node.String()] = true
	}
	for _, m := range want {
		if !planned[m.ID] {
			return fmt.Errorf("the node leaves %s without a share", m.Name)
		}
	}
	if len(got) != len(want) {
		return fmt.Errorf("the node plans %s, not %d", words.Count(len(got), "holder"), len(want))
	}
	if least := max(minimum, len(got)/2+1); threshold < least {
		return fmt.Errorf("the node plans the threshold %d: less than %d", threshold, least)
	}
	return nil
}

// checkShareFileCounts checks that exactly these numbers of share files are entered at these members, and none at others.
func checkShareFileCounts(o *fsm.CeremonyRequest, members []api.Endpoint, parts []api.ImportPart) error {
	got, files := map[string]int{}, map[string]int{}
	for _, part := range parts {
		files[part.Node] = part.Files
	}
	for i := range o.Files { // as many as dealers: ParseCeremonyRequest checks that
		got[o.Plan.Dealers[i].Node.String()] = o.Files[i]
	}
	for _, m := range members {
		if got[m.ID] != files[m.ID] {
			return fmt.Errorf("the node wants %s at %s, not %d", words.Count(got[m.ID], "share file"), m.Name,
				files[m.ID])
		}
	}
	if len(got) != len(files) {
		return errors.New("the node wants share files at other nodes, too")
	}
	return nil
}

// SuccessorReshare checks the reshare that follows a provision: it must drop only replaced, or be absent if that is zero.
func SuccessorReshare(o *fsm.CeremonyRequest, members []api.Endpoint, replaced api.Endpoint) error {
	switch {
	case replaced.ID == "" && o.Successor == nil:
		return nil
	case replaced.ID == "":
		return errors.New("the node adds a reshare, which was not asked for")
	case o.Successor == nil || o.Successor.Replaced.String() != replaced.ID:
		return fmt.Errorf("the node does not add the reshare that drops %s", replaced.Name)
	}
	rest := slices.DeleteFunc(slices.Clone(members), func(m api.Endpoint) bool { return m.ID == replaced.ID })
	return checkHolders(o.Successor.Holders, o.Successor.Threshold, rest, 0)
}

// Recipients checks that only the targets are sent shares.
func Recipients(o *fsm.CeremonyRequest, targets ...api.Endpoint) error {
	recipients, err := trust.RecipientsOf(o)
	if err != nil {
		return err
	}
	var names []string
	same := len(recipients) == len(targets)
	for _, target := range targets {
		names = append(names, target.Name)
		same = same && slices.ContainsFunc(recipients, func(r *fsm.RecipientStatement) bool {
			return r.Node.Node.String() == target.ID && r.Node.Fingerprint.String() == target.Fingerprint
		})
	}
	if !same {
		return fmt.Errorf("the node would send the shares to others than %s", strings.Join(names, " and "))
	}
	return nil
}

// Rewrap checks that only the hosts get shares, and that the first one is the writer.
func Rewrap(o *fsm.CeremonyRequest, hosts []api.Endpoint) error {
	if o.Rewrap.Writer.String() != hosts[0].ID {
		return fmt.Errorf("the node names another writer than %s", hosts[0].Name)
	}
	return Recipients(o, hosts...)
}

// Escrow checks that exactly the people of a request get shares.
func Escrow(e *fsm.Escrow, request api.EscrowRequest) error {
	if len(e.People) != len(request.People) || e.Plan.Threshold != request.Threshold {
		return fmt.Errorf("the node deals to %d people with the threshold %d", len(e.People), e.Plan.Threshold)
	}
	for _, want := range request.People {
		got, ok := e.Person(want.Name)
		switch {
		case !ok:
			return fmt.Errorf("the node leaves %s without a share", want.Name)
		case got.Recipient != want.Recipient:
			return fmt.Errorf("the node encrypts the share of %s to %s", want.Name, got.Recipient)
		case want.Node != "" && got.Writer.String() != want.Node:
			return fmt.Errorf("the node lets another node write the file of %s", want.Name)
		}
	}
	return nil
}

// ExportHolders checks that the holders which were named write the files of an export. With nil, the node chooses them.
func ExportHolders(o *fsm.CeremonyRequest, holders []api.Endpoint) error {
	for _, m := range holders {
		if !slices.ContainsFunc(o.Quorum, func(id dkek.NodeID) bool { return id.String() == m.ID }) {
			return fmt.Errorf("the node leaves %s out", m.Name)
		}
	}
	if holders != nil && len(o.Quorum) != len(holders) {
		return fmt.Errorf("the node wants files of %s, not %d", words.Count(len(o.Quorum), "holder"), len(holders))
	}
	return nil
}
