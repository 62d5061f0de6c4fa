package auditcmd

import (
	"cmp"
	"context"
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/internal/text/subject"
	"github.com/keycustodian/keycustodian/node/api"
)

// A CallFunc sends a request to a node.
type CallFunc func(ctx context.Context, route string, request, response any) error

// maxRecordsAfterChange is how far beyond a change's record FindApprovers searches for the end of its ceremony.
const maxRecordsAfterChange = 1000

// Approvers maps the log index of a change to the names of those who approved it.
type Approvers map[uint64][]string

// FindApprovers returns the approvers of the changes in records. If it fails, the result has those that records name.
//
// The record of a change under dual control names only its requester. The approvers are in the record that ends the
// ceremony, which has the same log index. A filter or a limit may have excluded that record, so it is requested here.
func FindApprovers(ctx context.Context, call CallFunc, records []api.AuditRecord) (Approvers, error) {
	approvers := Approvers{}
	if len(records) == 0 {
		return approvers, nil
	}
	approvers.add(records)
	first, last := records[0].Seq, records[len(records)-1].Seq // in either order
	ends, err := fetchRecords(ctx, call, api.AuditQuery{
		Kind:  "ceremony.close,audit.more",
		After: min(first, last) - 1, Before: max(first, last) + maxRecordsAfterChange,
	})
	approvers.add(ends.Records)
	return approvers, err
}

// add stores the approvers that records name.
func (a Approvers) add(records []api.AuditRecord) {
	counted := map[string]bool{} // by sequence number, to which a continuation record refers
	for _, r := range records {
		if !canHaveApprovers(r) && !counted[subject.Value(r.Detail, subject.Continues)] {
			continue
		}
		counted[strconv.FormatUint(r.Seq, 10)] = true
		_, facts := r.Subject()
		for _, fact := range facts {
			name := cmp.Or(fingerprintSuffix.ReplaceAllString(fact.Value, ""), fact.Value)
			if fact.Name == "approved_by" && !slices.Contains(a[r.Index], name) {
				a[r.Index] = append(a[r.Index], name)
			}
		}
	}
}

// canHaveApprovers reports whether r is a change or the end of a successful ceremony. Other records about a ceremony
// can share a change's log index: the removal of an operator, for example, cancels all open ceremonies.
func canHaveApprovers(r api.AuditRecord) bool {
	if r.Action == "ceremony.close" {
		text, _ := r.Subject()
		outcome, _, _ := strings.Cut(text, " ") // the outcome's code precedes its cause
		return outcome == "success"
	}
	return r.Action != "audit.more" && !strings.HasPrefix(r.Action, "ceremony.")
}
