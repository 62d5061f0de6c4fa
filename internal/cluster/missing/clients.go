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
				c.addRemovedClient(src.name, client)
			}
			continue
		}
		row := *other
		if !src.isLater && client.EndSet > src.view.Time() {
			row.Ends, row.EndSet = client.Ends, client.EndSet // the client was renewed since
		}
		rows = append(rows, row.Encode())
	}
	c.addNarrowedClients(src.name, rows)
}

func (c *comparison) addRemovedClient(source string, client *fsm.Client) {
	c.addChange(Access, "remove client "+client.Name, source,
		"client "+client.Name+" has access, but was removed", command("client remove", []string{client.Name}))
}

// addNarrowedClients reports the clients to which the encoded rows give less access, or other issuer keys.
func (c *comparison) addNarrowedClients(source string, rows [][]byte) {
	byName := map[string]*fsm.Client{}
	for client := range c.state.View.Clients() {
		byName[client.Name] = client
	}
	for _, narrowed := range c.state.View.NarrowedClients(rows) {
		client := byName[narrowed.Name]
		text := fmt.Sprintf("client %s has its previous permissions or issuer keys, "+
			"but was changed according to %s: %s", client.Name, source, narrowed.Change)
		if hasOtherIssuerKeys(client, narrowed.Result) {
			// The evidence could be forged, so its keys or addresses must not end up in a command that is pasted.
			text += "; set the issuer's current keys with " + command("client set", []string{client.Name})
		}
		c.add("narrow client "+client.Name,
			Difference{Kind: Access, Source: source, Text: text, Commands: narrowingCommands(client, narrowed.Result)})
	}
}

// hasOtherIssuerKeys reports whether client is a login, and narrowed verifies its JWTs with other keys.
func hasOtherIssuerKeys(client, narrowed *fsm.Client) bool {
	if client.Login == nil || narrowed == nil {
		return false
	}
	withSameSessionLength := client.Login.With(&fsm.LoginChange{SessionSeconds: &narrowed.Login.SessionSeconds})
	return !withSameSessionLength.Equal(narrowed.Login)
}

// narrowingCommands returns the commands that turn client into narrowed, which is nil if no access is left.
func narrowingCommands(client, narrowed *fsm.Client) (commands []string) {
	name := []string{client.Name}
	expiresSooner := narrowed != nil && narrowed.Ends != client.Ends
	if narrowed == nil || (expiresSooner && narrowed.Expired(time.Now().UnixMilli())) {
		return []string{command("client remove", name)}
	}

	var flags []string
	if lost := client.Verbs &^ narrowed.Verbs; lost != 0 {
		flags = append(flags, flag("--remove-verbs", lost.String()))
	}
	if !slices.Equal(client.Prefixes, narrowed.Prefixes) {
		for _, prefix := range narrowed.Prefixes {
			flags = append(flags, flag("--prefix", prefix))
		}
	}
	if expiresSooner {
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
		isSet := func(current fsm.UseLimit) bool { return limitCommand(client.Name, current) == set }
		if !slices.ContainsFunc(client.Limits, isSet) {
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
