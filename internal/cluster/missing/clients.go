package missing

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// compareClients reports the clients that src has removed or restricted.
func (c *comparison) compareClients(src source) {
	removed := map[dkek.Fingerprint]bool{}
	for _, removal := range src.view.RemovedClients() {
		removed[removal.Fingerprint] = true
	}
	// An old command version may not record a removal, but within one log a client's absence shows it.
	continuesLog := src.isLater && src.view.Incarnation() == c.cluster.Incarnation

	var rows [][]byte
	for client := range c.state.View.Clients() {
		other, isPresent := src.view.Client(client.Fingerprint)
		if !isPresent {
			if removed[client.Fingerprint] || continuesLog {
				c.addRemovedClient(src, client)
			}
			continue
		}
		row := *other
		if !src.isLater && client.EndSet > src.view.Time() {
			row.Ends, row.EndSet = client.Ends, client.EndSet // the client was renewed since
		}
		rows = append(rows, row.Encode())
	}
	c.addNarrowedClients(src, rows)
}

func (c *comparison) addRemovedClient(src source, client *fsm.Client) {
	c.addClientWithoutAccess(src, client, "was removed")
}

// addClientWithoutAccess reports a client that has no access according to src. cause completes "the client ...".
func (c *comparison) addClientWithoutAccess(src source, client *fsm.Client, cause string) {
	if c.absent[client.Fingerprint] {
		return
	}
	text := fmt.Sprintf("client %s has access, but %s %v", client.Name, cause, src)
	if c.addChange(Access, "remove client "+client.Name, src, text, command("client remove", []string{client.Name})) {
		c.absent[client.Fingerprint] = true
	}
}

// addNarrowedClients reports the clients to which the encoded rows give less access, or other issuer keys.
func (c *comparison) addNarrowedClients(src source, rows [][]byte) {
	byName := map[string]*fsm.Client{}
	for client := range c.state.View.Clients() {
		byName[client.Name] = client
	}
	for _, narrowed := range c.state.View.NarrowedClients(rows) {
		client := byName[narrowed.Name]
		if narrowed.Result == nil || c.absent[client.Fingerprint] {
			c.addRemovedClient(src, client) // it has kept none of its access
			continue
		}
		if narrowed.Result.Ends != client.Ends && narrowed.Result.Expired(time.Now().UnixMilli()) {
			c.addClientWithoutAccess(src, client, "has expired") // no command can set an expiry in the past
			continue
		}
		text := fmt.Sprintf("client %s has its previous permissions or issuer keys, but was changed %v: %s",
			client.Name, src, narrowed.Change)
		if hasOtherIssuerKeys(client, narrowed.Result) {
			// The evidence could be forged, so its keys or addresses must not end up in a command that is pasted.
			text += "; set the issuer's current keys with " + command("client set", []string{client.Name})
		}
		c.addChange(Access, "narrow client "+client.Name, src, text, narrowingCommands(client, narrowed)...)
	}
}

// hasOtherIssuerKeys reports whether client is a login, and narrowed verifies its JWTs with other keys.
func hasOtherIssuerKeys(client, narrowed *fsm.Client) bool {
	if client.Login == nil {
		return false
	}
	withSameSessionLength := client.Login.With(&fsm.LoginChange{SessionSeconds: &narrowed.Login.SessionSeconds})
	return !withSameSessionLength.Equal(narrowed.Login)
}

// narrowingCommands returns the commands for those parts of change that take access away from client.
func narrowingCommands(client *fsm.Client, change fsm.NarrowedClient) (commands []string) {
	name, narrowed := []string{client.Name}, change.Result
	var flags []string
	if lost := client.Verbs &^ narrowed.Verbs; lost != 0 {
		flags = append(flags, flag("--remove-verbs", lost.String()))
	}
	if !slices.Equal(client.Prefixes, narrowed.Prefixes) {
		for _, prefix := range narrowed.Prefixes {
			flags = append(flags, flag("--prefix", prefix))
		}
	}
	if narrowed.Ends != client.Ends {
		remaining := time.Until(time.UnixMilli(narrowed.Ends)).Truncate(time.Minute)
		flags = append(flags, flag("--valid-for", max(remaining, time.Minute).String()))
	}
	if client.Login != nil && client.Login.SessionSeconds != narrowed.Login.SessionSeconds {
		flags = append(flags, flag("--session-length", fmt.Sprintf("%ds", narrowed.Login.SessionSeconds)))
	}
	if flags != nil {
		commands = append(commands, command("client set", name, flags...))
	}

	for _, limit := range narrowed.Limits {
		set := limitCommand(client.Name, limit)
		// A limit replaces the current one on the same keys, and may then allow more.
		isKept := func(current fsm.UseLimit) bool {
			return current.Keys == limit.Keys && (change.Widens || limitCommand(client.Name, current) == set)
		}
		// The nodes reject a limit on keys that the client cannot use.
		keys, isPrefix := strings.CutSuffix(limit.Keys, "*")
		overlaps := func(prefix string) bool {
			return strings.HasPrefix(keys, prefix) || (isPrefix && strings.HasPrefix(prefix, keys))
		}
		if !slices.ContainsFunc(client.Limits, isKept) && slices.ContainsFunc(narrowed.Prefixes, overlaps) {
			commands = append(commands, set)
		}
	}
	return commands
}

// limitCommand returns the command that sets limit for the named client.
func limitCommand(client string, limit fsm.UseLimit) string {
	operands, flags := []string{client, limit.Keys}, []string{}
	if prefix, isPrefix := strings.CutSuffix(limit.Keys, "*"); isPrefix {
		operands, flags = []string{client}, []string{flag("--prefix", prefix)}
	}
	if limit.Count != 0 {
		flags = append(flags, flag("--rate", fmt.Sprintf("%d/%ds", limit.Count, limit.Seconds)))
	}
	if hours := limit.Hours; hours != nil {
		var days []string
		for day := time.Sunday; day <= time.Saturday; day++ {
			if hours.Days&(1<<day) != 0 {
				days = append(days, strings.ToLower(day.String()[:3]))
			}
		}
		span := fmt.Sprintf("%02d:%02d-%02d:%02d", hours.From/60, hours.From%60, hours.Until/60, hours.Until%60)
		flags = append(flags,
			flag("--hours", span), flag("--days", strings.Join(days, ",")), flag("--zone", hours.Zone))
	}
	return command("client limit", operands, flags...)
}
