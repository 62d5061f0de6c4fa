package ceremonycmd

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// reportTime is how long nodectl waits, after a ceremony has succeeded, for the reports of the
// nodes concerned.
const reportTime = 5 * time.Second

// settle waits until a node's status shows the result of a ceremony. The nodes check their
// devices and shares, and report them, a moment after its end. Before that, status would advise
// to do what was just done. If the reports take longer, the command still succeeds.
func settle(ctx context.Context, s *cli.Session, c api.Ceremony) {
	targets, kcv := filledBy(c)
	done := s.App.Busy("waiting for the nodes' reports")
	var missing []string
	for began := time.Now(); ; {
		var st api.Status
		if _, err := s.Do(ctx, api.ClusterStatus, nil, &st); err != nil {
			break
		}
		if missing = unreported(st, targets, kcv); len(missing) == 0 || time.Since(began) > reportTime {
			break
		}
		if cli.Pause(ctx, 100*time.Millisecond) != nil {
			break
		}
	}
	done()
	if len(missing) > 0 {
		s.App.Say("note: not reported yet: %s; nodectl cluster status says when they are", strings.Join(missing, ", "))
	}
}

// filledBy returns the IDs of the nodes whose own devices a ceremony fills, and for a provision the check value of their DKEK.
func filledBy(c api.Ceremony) (ids []string, kcv string) {
	open, err := fsm.ParseOpen(c.Open)
	if err != nil || open.Kind != fsm.CeremonyCreate && open.Kind != fsm.CeremonyProvision {
		return nil, ""
	}
	recipients, err := RecipientsOf(open)
	if err != nil {
		return nil, ""
	}
	for _, r := range recipients {
		ids = append(ids, r.Node.Node.String())
	}
	if open.Kind == fsm.CeremonyProvision {
		kcv = open.Source.KCV.String()
	}
	return ids, kcv
}

// unreported names what the reachable nodes have yet to report: their shares of the sharing in
// force, and the devices that were filled.
func unreported(st api.Status, targets []string, kcv string) []string {
	if st.DKEK.State != "proven" {
		return nil // this node has yet to hear of the sharing, or it is already replaced
	}
	var missing []string
	for _, h := range st.DKEK.Holders {
		if h.Reachable && (h.Share == nil || h.Share.Epoch != st.DKEK.Epoch) {
			missing = append(missing, "the share of "+h.Name)
		}
	}
	for _, id := range targets {
		m := slices.IndexFunc(st.Members, func(m api.Member) bool { return m.ID == id && m.Reachable })
		d := slices.IndexFunc(st.Devices, func(d api.Device) bool { return d.Node == id })
		if m >= 0 && (d < 0 || st.Devices[d].KCV != cmp.Or(kcv, st.DKEK.KCV) || !filled(st, st.Members[m], st.Devices[d])) {
			missing = append(missing, "the device of "+st.Members[m].Name)
		}
	}
	return missing
}

// filled reports whether a member has reported that its device works, and how many keys
// it should hold.
func filled(st api.Status, m api.Member, d api.Device) bool {
	counted := st.Keys.Versions == 0 || d.Restored != nil && d.Restored.Total > 0
	return m.State != api.StateUnready && counted
}
