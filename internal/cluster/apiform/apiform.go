// Package apiform gives values of the replicated state the form that they have in the API. Nodes answer with it, and
// their callers use it for ceremonies and backups. Programs outside this module cannot import it.
package apiform

import (
	"fmt"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// Policy fills in the defaults.
func Policy(p fsm.Policy) api.Policy {
	wire := api.Policy{Copies: p.CopiesOrDefault(), StaleForSeconds: int64(p.StaleTime() / time.Second),
		DeleteAfterSeconds: int64(p.DeleteTime() / time.Second), Threshold: p.Threshold, Legacy: []string{}}
	if p.DualControl {
		wire.DualControl = new(true)
	}
	if p.Rebuilding {
		wire.Rebuilding = new(true)
	}
	if p.RequireAudit {
		wire.RequireAudit = new(true)
	}
	for _, keyType := range p.Legacy {
		wire.Legacy = append(wire.Legacy, string(keyType))
	}
	return wire
}

// Client returns a client's identity and rights. It leaves out its history, whether it has ended, and the counted uses.
func Client(c *fsm.Client) api.Client {
	wire := api.Client{
		Name: c.Name, Fingerprint: c.Fingerprint.String(), Role: api.Who(c.Role), Prefixes: c.Prefixes,
		Public: c.Public, Auth: api.ClientAuth(c.Auth), Login: (*api.LoginBinding)(c.Login),
	}
	if c.Ends != 0 {
		wire.EndsAt = new(time.UnixMilli(c.Ends).UTC())
	}
	for _, name := range c.Verbs.Names() {
		wire.Verbs = append(wire.Verbs, api.Verb(name))
	}
	for _, l := range c.Limits {
		wire.Limits = append(wire.Limits, Limit(l))
	}
	return wire
}

// Limit leaves out the counted uses.
func Limit(l fsm.UseLimit) api.Limit {
	return api.Limit{Keys: l.Keys, Count: int64(l.Count), PerSeconds: int64(l.Seconds), Hours: Hours(l.Hours)}
}

// Hours returns nil for nil, and lists no days for every day.
func Hours(h *fsm.UseHours) *api.Hours {
	if h == nil {
		return nil
	}
	const everyDay = 1<<7 - 1
	formatTime := func(minute uint16) string { return fmt.Sprintf("%02d:%02d", minute/60, minute%60) }
	wire := &api.Hours{From: formatTime(h.From), Until: formatTime(h.Until), Zone: h.Zone}
	for _, day := range []time.Weekday{1, 2, 3, 4, 5, 6, 0} { // Monday first
		if h.Days != everyDay && h.Days&(1<<day) != 0 {
			wire.Days = append(wire.Days, strings.ToLower(day.String()[:3]))
		}
	}
	return wire
}
