package wire

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

func VerbSet(verbs []api.Verb) (set fsm.Verbs) {
	for _, verb := range verbs {
		one, _ := fsm.ParseVerbs([]string{string(verb)}) // nodes refuse an unknown one
		set |= one
	}
	return set
}

func VerbList(set fsm.Verbs) []api.Verb {
	return slices.DeleteFunc(api.Verbs(), func(verb api.Verb) bool { return VerbSet([]api.Verb{verb})&set == 0 })
}

func ClientOf(r *fsm.ClientRights) *api.Client {
	if r == nil {
		return nil
	}
	client := &api.Client{Name: r.Name, Fingerprint: r.Fingerprint.String(), Role: api.Who(r.Role)}
	client.Prefixes, client.Verbs = r.Prefixes, VerbList(r.Verbs)
	if client.Auth = api.ClientAuth(r.Auth); r.Ends != 0 {
		client.EndsAt = new(time.UnixMilli(r.Ends))
	}
	for _, l := range r.Limits {
		client.Limits = append(client.Limits, LimitOf(l))
	}
	return client
}

func LimitOf(l fsm.UseLimit) api.Limit {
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

func LimitText(l api.Limit) string {
	text := l.Keys
	if l.Count > 0 {
		text += fmt.Sprintf(", %s in %s", words.Count(int(l.Count), "use"), describe.Seconds(l.PerSeconds))
	}
	if l.Hours != nil {
		text += ", " + l.Hours.String()
	}
	return text
}

func Restricts(l api.Limit) bool { return l.Count != 0 || l.Hours != nil }

// SamePolicy compares the policy of a request with one in the form that nodes give.
func SamePolicy(want, got api.Policy) bool {
	if !describe.HasDualControl(want) {
		want.DualControl = nil
	}
	want.Legacy = append([]string{}, slices.Compact(slices.Sorted(slices.Values(want.Legacy)))...)
	return reflect.DeepEqual(got, want)
}

// SameRule reports whether two rules demand the same of the same people.
func SameRule(a, b fsm.KeyRule) bool {
	same := func(x, y fsm.Operator) bool { return x.Name == y.Name && x.Fingerprint() == y.Fingerprint() }
	return a.Approvals == b.Approvals && a.ExcludesAsker == b.ExcludesAsker &&
		slices.EqualFunc(a.Approvers, b.Approvers, same) && slices.EqualFunc(a.Clients, b.Clients, same)
}
