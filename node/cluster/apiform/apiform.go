// Package apiform converts values of the replicated state (package fsm) to their API types (package api). Nodes use it
// to build responses, and their callers use it for ceremonies and backups. Its API may change in any release.
package apiform

import (
	"fmt"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// Policy converts the cluster's policy. Unset durations and an unset number of copies are replaced by their defaults.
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

// Client converts a client's identity and permissions. It does not fill in the client's history, whether the client
// has expired, or its usage counters.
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

// KeySettings converts the settings of a key. An unset usage or number of copies stays unset.
func KeySettings(s fsm.KeySettings) api.KeySettings {
	wire := api.KeySettings{
		Labels: map[string]string{}, KeyOptions: api.KeyOptions(s.Policy.KeyOptions), Legacy: s.Legacy,
	}
	for _, name := range s.Usage.Names() {
		wire.Usage = append(wire.Usage, api.Verb(name))
	}
	for _, label := range s.Labels {
		wire.Labels[label.Key] = label.Value
	}
	for _, client := range s.Policy.Clients {
		wire.Clients = append(wire.Clients, client.String())
	}
	return wire
}

// Limit converts a limit on key operations. It does not fill in the usage counters.
func Limit(l fsm.UseLimit) api.Limit {
	return api.Limit{Keys: l.Keys, Count: int64(l.Count), PerSeconds: int64(l.Seconds), Hours: Hours(l.Hours)}
}

// Hours converts a recurring window in which key operations are allowed. It returns nil if h is nil. If the window
// opens on every day of the week, the result lists no days.
func Hours(h *fsm.UseHours) *api.Hours {
	if h == nil {
		return nil
	}
	const everyDay = 1<<7 - 1 // h.Days has one bit for each time.Weekday
	formatTime := func(minute uint16) string { return fmt.Sprintf("%02d:%02d", minute/60, minute%60) }
	wire := &api.Hours{From: formatTime(h.From), Until: formatTime(h.Until), Zone: h.Zone}
	for _, day := range []time.Weekday{1, 2, 3, 4, 5, 6, 0} { // Monday first
		if h.Days != everyDay && h.Days&(1<<day) != 0 {
			wire.Days = append(wire.Days, strings.ToLower(day.String()[:3]))
		}
	}
	return wire
}
