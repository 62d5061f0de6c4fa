package ceremonycmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// explainPermit shows the change that an approval permits under dual control, and to whom.
func explainPermit(ctx context.Context, s *cli.Session, w io.Writer, p *fsm.Permit) {
	if p.Delete != nil {
		explainUse(ctx, s, w, p.Delete)
		return
	}
	cli.Row(w, "asked for by", CallerOf(ctx, s, p.By.String()))
	cli.Row(w, "permits", "to "+p.String()+", once")
	switch {
	case p.Client != nil:
		explainRights(w, p.Client, p.Before)
	case p.Token != nil:
		lifetime := (time.Duration(p.Token.Seconds) * time.Second).Round(time.Minute)
		cli.Row(w, "token", cmp.Or(p.Token.Name, "without a name")+", works for "+words.Duration(lifetime))
		cli.Row(w, "what it allows", "whoever has it adds one node, which has a vote and can use every key without a rule")
	case p.Remove != nil:
		cli.Row(w, "member", nodeName(s, p.Remove.Node))
		cli.Row(w, "what is lost", "its share: it may then be impossible to put the DKEK together, and to fill any device again")
	case p.Device != nil:
		cli.Row(w, "device", fmt.Sprintf("%s %s of node %s", p.Device.Kind, p.Device.Serial, nodeName(s, p.Device.Node)))
		if p.Device.Act == fsm.ActDelete {
			cli.Row(w, "what is lost", "whatever is kept aside in that slot, which may be the last copy of a key: see nodectl device aside")
		}
	}
}

// explainRights shows a client's rights, each with what it was if it changes. before is nil for a new client.
func explainRights(w io.Writer, after, before *fsm.ClientRights) {
	for _, row := range []struct {
		name string
		text func(*fsm.ClientRights) string
	}{
		{"client", func(r *fsm.ClientRights) string { return r.Name }},
		{"its fingerprint", func(r *fsm.ClientRights) string { return r.Fingerprint.String() }},
		{"role", func(r *fsm.ClientRights) string { return string(r.Role) }},
		{"prefixes", func(r *fsm.ClientRights) string {
			return listOf(r.Prefixes, func(prefix string) string { return cmp.Or(prefix, "EVERY KEY") })
		}},
		{"verbs", func(r *fsm.ClientRights) string { return r.Verbs.String() }},
		{"limits", func(r *fsm.ClientRights) string {
			return listOf(r.Limits, func(l fsm.UseLimit) string { return limitText(limitOf(l)) })
		}},
	} {
		cli.Row(w, row.name, cmp.Or(row.text(after), "none"))
		if before != nil && row.text(before) != row.text(after) {
			cli.Row(w, "  until now", cmp.Or(row.text(before), "none"))
		}
	}
}

func listOf[T any](items []T, text func(T) string) string {
	texts := make([]string, len(items))
	for i, item := range items {
		texts[i] = text(item)
	}
	return strings.Join(texts, "; ")
}

func limitOf(l fsm.UseLimit) api.Limit {
	wire := api.Limit{Keys: l.Keys, Count: int64(l.Count), PerSeconds: int64(l.Seconds)}
	if h := l.Hours; h != nil {
		clock := func(minute uint16) string { return fmt.Sprintf("%02d:%02d", minute/60, minute%60) }
		wire.Hours = &api.Hours{From: clock(h.From), Until: clock(h.Until), Zone: h.Zone}
		for _, day := range []time.Weekday{1, 2, 3, 4, 5, 6, 0} {
			if h.Days != 1<<7-1 && h.Days&(1<<day) != 0 {
				wire.Hours.Days = append(wire.Hours.Days, strings.ToLower(day.String()[:3]))
			}
		}
	}
	return wire
}

func limitText(l api.Limit) string {
	text := l.Keys
	if l.Count > 0 {
		text += fmt.Sprintf(", %s in %s", words.Count(int(l.Count), "use"), seconds(l.PerSeconds))
	}
	if l.Hours != nil {
		text += ", " + l.Hours.String()
	}
	return text
}
