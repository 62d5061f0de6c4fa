package applycmd

import (
	"cmp"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/clientcmd"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/callerkey"
)

// This file reads the sections "roles" and "clients" of the YAML file for nodectl apply. Each function receives a
// [value] v, which is a YAML node together with its key (v.name) and its position (v.Place). The functions return no
// errors: v.require and v.check record the file's first error, which [Parse] returns at the end.

// builtInRoles are the names that a file cannot define under roles. [api.Fetcher] is not among them, because files
// written for release 0.5.0 may define a role of that name. Such a definition takes precedence.
var builtInRoles = []api.Who{api.User, api.Auditor, api.Approver}

// permissionReaders returns the readers for the fields that clients and roles have in common. They write to c.
func permissionReaders(c *Client) fieldReaders {
	return fieldReaders{
		"verbs":    func(v value) { c.Verbs = readVerbs(v) },
		"prefixes": func(v value) { c.Prefixes = v.list(1, fsm.MaxClientPrefixes, readPrefix) },
		// A file may remove the maximum number of limits from a client and add the same number of new ones.
		"limits": func(v value) { c.Limits = readEntries(v, 2*fsm.MaxUseLimits, readLimit) },
	}
}

// readRole reads a role, which is a named set of permissions, and adds it to r.roles.
func (r *reader) readRole(v value) (role Client) {
	v.checkFSMError(fsm.ValidateName(v.name))
	v.require(!slices.Contains(builtInRoles, api.Who(v.name)), "this role is built in: choose another name")
	v.readObject(permissionReaders(&role))
	r.roles[v.name] = role
	return role
}

// readClient reads a client and records its name and fingerprint in r. The roles must already have been read.
func (r *reader) readClient(v value) Client {
	v.checkFSMError(fsm.ValidateClientName(fsm.RoleUser, v.name))
	c := Client{Name: v.name, Role: api.User}
	fields := permissionReaders(&c)
	fields["role"] = func(v value) {
		c.Role = api.Who(v.text())
		v.checkFSMError(fsm.ValidateClientName(fsm.Role(c.Role), c.Name))
	}
	fields["public"] = func(v value) { c.Public = r.readPublicKey(v) }
	fields["fingerprint"] = func(v value) { c.Fingerprint = readFingerprint(v, v.text()) }
	fields["auth"] = func(v value) { c.Auth = readAuth(v) }
	fields["ends"] = func(v value) { c.Ends = new(readExpiry(v)) }
	// "clusters" applies only to a client with a token, whose fingerprint depends on a cluster ID. It lists the
	// possible IDs: that of the cluster that exported the file, and those of the clusters from which it was rebuilt.
	fields["clusters"] = func(v value) { c.Clusters = v.list(1, 1+fsm.MaxRebuiltFrom, readClusterID) }
	var login value // read last, because readLogin needs the fingerprint
	fields["login"] = func(v value) { login = v }
	v.readObject(fields)
	c.Place = v.Place

	if login.node != nil {
		r.readLogin(login, &c)
	}
	c.resolveFingerprint(v)
	v.require(r.nameByFingerprint[c.Fingerprint] == "", "cannot use the same %s as client %s",
		cmp.Or(c.Auth, "key"), r.nameByFingerprint[c.Fingerprint])
	r.nameByFingerprint[c.Fingerprint], r.fingerprintByName[c.Name] = c.Name, c.Fingerprint

	if role, ok := r.roles[string(c.Role)]; ok {
		c.inherit(role)
	}
	c.checkRole(v)
	return c
}

// checkRole records an error at v if the client's role is unknown, or conflicts with its permissions or credential.
func (c *Client) checkRole(v value) {
	v.at("role").require(slices.Contains(builtInRoles, c.Role) || c.Role == api.Fetcher,
		"must be user, auditor, approver, fetcher or a role defined in the roles section")
	if c.Role == api.User {
		v.require(c.Verbs != nil && c.Prefixes != nil, "a client with the user role requires verbs and prefixes")
	} else {
		v.at("role").require(c.Auth == api.AuthKey, "a %s client must have the user role", c.Auth)
		hasPermissions := len(c.Verbs)+len(c.Prefixes)+len(c.Limits) > 0
		v.require(!hasPermissions || c.Role != api.Fetcher, "a fetcher cannot have verbs, prefixes or limits")
		v.require(!hasPermissions, "an %s cannot have verbs, prefixes or limits", c.Role)
	}
}

// inherit makes c a user, and copies from role the verbs, prefixes and limits that c does not set itself.
func (c *Client) inherit(role Client) {
	c.Role = api.User
	if c.Verbs == nil {
		c.Verbs = slices.Clone(role.Verbs)
	}
	if c.Prefixes == nil {
		c.Prefixes = slices.Clone(role.Prefixes)
	}
	// The sort is stable, so the client's own limit takes precedence over the role's limit on the same keys.
	c.Limits = append(c.Limits, role.Limits...)
	slices.SortStableFunc(c.Limits, func(a, b Limit) int { return strings.Compare(a.Keys, b.Keys) })
	c.Limits = slices.CompactFunc(c.Limits, func(a, b Limit) bool { return a.Keys == b.Keys })
}

// inlineKey distinguishes a key in PEM or OpenSSH format ("ssh-ed25519 AAAA...") from a file path.
var inlineKey = regexp.MustCompile(`-----BEGIN |\sAAAA`)

// readKeyText returns the text of v if it is an inline key, and otherwise the content of the file that v names.
func (r *reader) readKeyText(v value) []byte {
	content := []byte(v.nonEmpty())
	var err error
	if *v.err == nil && !inlineKey.Match(content) {
		content, err = r.readFile(v.text())
		v.check(err)
	}
	return content
}

func (r *reader) readPublicKey(v value) []byte {
	_, public, err := callerkey.ParsePublic(r.readKeyText(v))
	v.check(err)
	return public
}

// readPrefix reads a key name prefix such as "db/". It also accepts "db/*", the form that limits use.
func readPrefix(v value) string {
	prefix := strings.TrimSuffix(v.text(), "*")
	v.require(v.text() == "" || fsm.ValidateKeyName(prefix) == nil,
		`%.40q is not a valid key name prefix: use a prefix such as db/, or "" for every key`, v.text())
	return prefix
}

// readLimit reads a limit on how often or when a client may use the keys that v.name matches.
func readLimit(v value) (l Limit) {
	v.require(v.name == "*" || fsm.ValidateKeyName(strings.TrimSuffix(v.name, "*")) == nil,
		"must be a key name, or a prefix followed by *")
	if !v.is(none) {
		var span, days, zone string
		v.readObject(fieldReaders{
			"rate":  func(v value) { l.readRate(v) },
			"hours": func(v value) { span = v.nonEmpty() },
			"days":  func(v value) { days = v.nonEmpty() },
			"zone":  func(v value) { zone = v.nonEmpty() },
		})
		l.readHours(v, span, days, zone)
		v.require(!l.isRemoval(), "a limit requires rate, hours or days; to remove the limit, set it to %s", none)
	}
	l.Place, l.Keys = v.Place, v.name
	return l
}

// isRemoval reports whether l has no setting, as for "none".
func (l Limit) isRemoval() bool {
	return l.Count == 0 && l.Hours == nil && l.Lifted == clientcmd.Lifted{}
}

func (l *Limit) readRate(v value) {
	count, seconds, err := clientcmd.ParseRate(v.nonEmpty())
	longest := int64(fsm.MaxUsePeriod / time.Second)
	v.require(err == nil && count <= fsm.MaxUseCount && seconds <= longest,
		"must be a rate such as 100/h or 5/10m, with 1 to %d operations in a period of 1s to %s",
		fsm.MaxUseCount, api.FormatSeconds(longest))
	l.Count, l.PerSeconds, l.AnyRate = count, seconds, v.is(clientcmd.Any)
}

// readHours parses the time window of a limit, if it has one, and normalises it to the form that nodes report.
// span, days and zone are the texts of the limit's fields "hours", "days" and "zone", or empty if omitted.
func (l *Limit) readHours(limit value, span, days, zone string) {
	l.AnyHours, l.AnyDays = span == clientcmd.Any, days == clientcmd.Any
	h, err := clientcmd.ParseHours(span, days, zone)
	if err != nil {
		// ParseHours also serves the command line, so its message begins with a flag such as --days. Report the error
		// at the field of the same name.
		message := strings.ReplaceAll(err.Error(), "--", "")
		field, _, _ := strings.Cut(message, " ")
		limit.Line = limit.Field(field).Line
		limit.require(false, "%s", message)
	}
	if h == nil {
		return
	}
	l.Hours = h

	// List the days in the order of the week. Nodes report the whole week as a nil list.
	week := []string{"mon", "tue", "wed", "thu", "fri", "sat", "sun"}
	h.Days = slices.DeleteFunc(week, func(day string) bool { return !slices.Contains(h.Days, day) })
	l.AnyDays = l.AnyDays || len(h.Days) == len(week)
	if len(h.Days) == 0 || l.AnyDays {
		h.Days = nil
	}
	if span == "" || l.AnyHours {
		return
	}

	// time.Parse rejects 24:00, so it is parsed as 00:00. A window that ends at midnight is normalised to 24:00.
	const clock, midnight = "15:04", "24:00"
	from, fromErr := time.Parse(clock, h.From)
	until, untilErr := time.Parse(clock, strings.Replace(h.Until, midnight, "00:00", 1))
	// Equal times are an empty window, except for 00:00-24:00, which is the whole day.
	hasDuration := !from.Equal(until) || h.Until == midnight
	limit.at("hours").require(fromErr == nil && untilErr == nil && hasDuration,
		"must be two different times from 00:00 to 24:00, such as 08:00-18:00")
	h.From, h.Until = from.Format(clock), strings.Replace(until.Format(clock), "00:00", midnight, 1)
}
