package applycmd

import (
	"bytes"
	"cmp"
	"encoding/json"
	"encoding/pem"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/clientcmd"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// document is the layout of an exported file. It is always encoded as JSON, which toYAML can then convert. Version must
// be the last field, because [Parse] treats a YAML file that ends with another field as truncated.
type document struct {
	Policy  policyEntry            `json:"policy"`
	Clients map[string]clientEntry `json:"clients"`
	Keys    map[string]keyEntry    `json:"keys"`
	Rules   map[string]ruleEntry   `json:"rules"`
	Version int                    `json:"version"`
}

type policyEntry struct {
	Approvals    int      `json:"approvals"`
	DualControl  bool     `json:"dual-control"`
	Copies       int      `json:"copies"`
	Threshold    int      `json:"threshold"`
	StaleFor     string   `json:"stale-for"`
	DeleteAfter  string   `json:"delete-after,omitempty"`
	Legacy       []string `json:"legacy"`
	RequireAudit bool     `json:"require-audit,omitempty"`
}

type clientEntry struct {
	Role        api.Who               `json:"role"`
	Auth        api.ClientAuth        `json:"auth,omitempty"`
	Fingerprint string                `json:"fingerprint"`
	Clusters    []string              `json:"clusters,omitempty"`
	Public      string                `json:"public,omitempty"`
	Login       *loginEntry           `json:"login,omitempty"`
	Ends        string                `json:"ends,omitempty"`
	Prefixes    []string              `json:"prefixes,omitempty"`
	Verbs       []api.Verb            `json:"verbs,omitempty"`
	Limits      map[string]limitEntry `json:"limits,omitempty"`
}

type loginEntry struct {
	Issuer       string              `json:"issuer"`
	Audience     string              `json:"audience"`
	Claims       map[string]string   `json:"claims,omitempty"`
	Patterns     map[string][]string `json:"claim-patterns,omitempty"`
	Keys         string              `json:"issuer-keys,omitempty"`
	JWKSURL      string              `json:"jwks-url,omitempty"`
	DiscoveryURL string              `json:"discovery-url,omitempty"`
	Session      string              `json:"session-length,omitempty"`
}

type limitEntry struct {
	Rate  string `json:"rate,omitempty"`
	Hours string `json:"hours,omitempty"`
	Days  string `json:"days,omitempty"`
	Zone  string `json:"zone,omitempty"`
}

// keyEntry is the entry of a key. Its labels, clients and rotation schedule are written even if there are none, so
// that apply detects when the key acquires any.
type keyEntry struct {
	Type   string     `json:"type"`
	Usage  []api.Verb `json:"usage"`
	Legacy bool       `json:"legacy,omitempty"`
	keyOptionsEntry
	Clients     clientList        `json:"clients"`
	RotateEvery string            `json:"rotate-every"`
	Labels      map[string]string `json:"labels"`
}

// clientList lists the clients that a key is restricted to. An empty list is written as "any".
type clientList []string

func (l clientList) MarshalJSON() ([]byte, error) {
	if len(l) == 0 {
		return json.Marshal(anyClient)
	}
	return json.Marshal(slices.Sorted(slices.Values(l)))
}

type ruleEntry struct {
	Approvals    int      `json:"approvals"`
	Approvers    []string `json:"approvers"`
	ExcludeAsker bool     `json:"exclude-asker,omitempty"`
}

func (c *Cluster) document() document {
	d := document{
		Policy: c.policyEntry(), Version: 1,
		Clients: map[string]clientEntry{}, Keys: map[string]keyEntry{}, Rules: map[string]ruleEntry{},
	}
	clientNames := map[string]string{}
	for _, client := range c.Clients {
		d.Clients[client.Name] = newClientEntry(client, c.IDs)
		clientNames[client.Fingerprint] = client.Name
	}
	for _, key := range c.Keys {
		if !isDeleted(key) {
			d.Keys[key.Name] = c.keyEntry(key, clientNames)
		}
	}
	for _, rule := range c.Rules {
		var approvers []string
		for _, approver := range rule.Approvers { // add the fingerprint, because the name may have been reassigned
			approvers = append(approvers, approver.Name+"="+approver.Fingerprint)
		}
		slices.Sort(approvers)
		d.Rules[rule.Key] = ruleEntry{rule.Approvals, approvers, rule.ExcludesAsker}
	}
	return d
}

// isDeleted reports whether every version of the key is gone or pending deletion.
func isDeleted(key api.Key) bool {
	remains := func(v api.KeyVersion) bool { return !v.Gone() && v.State != api.VersionPending }
	return !slices.ContainsFunc(key.Versions, remains)
}

func (c *Cluster) policyEntry() policyEntry {
	p := c.Policy
	e := policyEntry{
		Approvals: c.Approvals, DualControl: describe.HasDualControl(p), Copies: p.Copies, Threshold: p.Threshold,
		StaleFor: api.FormatSeconds(p.StaleForSeconds), Legacy: append([]string{}, p.Legacy...),
		RequireAudit: describe.RequiresAudit(p),
	}
	// A program that embeds a node can set a period of less than a second. That is reported as 0, and omitted here.
	if p.DeleteAfterSeconds > 0 {
		e.DeleteAfter = api.FormatSeconds(p.DeleteAfterSeconds)
		if minutes, found := strings.CutSuffix(e.DeleteAfter, "m"); found { // the reader may refuse m
			e.DeleteAfter = minutes + "min"
		}
	}
	return e
}

func publicPEM(keys ...[]byte) (text string) {
	for _, key := range keys {
		text += string(pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: key}))
	}
	return text
}

// newClientEntry returns the entry for a client. clusters holds the IDs of the clusters whose client tokens work in
// this one. The entry of a client with a token lists them, so that apply can detect when the file is applied to a
// cluster in which the token cannot work.
func newClientEntry(c api.Client, clusters []string) clientEntry {
	e := clientEntry{
		Role: c.Role, Fingerprint: fileFingerprint(c), Prefixes: c.Prefixes, Verbs: c.Verbs,
		Limits: map[string]limitEntry{},
	}
	if len(c.Public) > 0 {
		e.Public = publicPEM(c.Public)
	}
	e.Auth = c.Auth
	if c.EndsAt != nil || c.Auth == api.AuthToken { // apply requires the expiry of a new token, even if it is "never"
		e.Ends = describe.ClientExpiry(c.EndsAt)
	}
	if c.Auth == api.AuthToken {
		e.Clusters = clusters
	}
	if l := c.Login; l != nil {
		e.Login = &loginEntry{
			Issuer: l.Issuer, Audience: l.Audience, Claims: l.Claims, Patterns: l.ClaimPatterns,
			Keys: publicPEM(l.Keys...), JWKSURL: l.JWKSURL, DiscoveryURL: l.DiscoveryURL,
		}
		e.Login.Session = defaultLength // written so that apply detects when the sessions become longer
		if l.SessionSeconds != 0 {
			e.Login.Session = api.FormatSeconds(l.SessionSeconds)
		}
	}
	for _, l := range c.Limits {
		var limit limitEntry
		if h := l.Hours; h != nil {
			limit = limitEntry{Hours: h.From + "-" + h.Until, Days: strings.Join(h.Days, ","), Zone: h.Zone}
		}
		if l.Count > 0 {
			limit.Rate = clientcmd.FormatRate(l)
		}
		e.Limits[l.Keys] = limit
	}
	return e
}

// keyEntry returns the entry for a key. clientNames maps client fingerprints to names.
func (c *Cluster) keyEntry(key api.Key, clientNames map[string]string) keyEntry {
	e := keyEntry{Type: key.Type, Usage: key.Usage, Legacy: key.Legacy, RotateEvery: none, Labels: key.Labels}
	if e.Labels == nil {
		e.Labels = map[string]string{}
	}
	e.keyOptionsEntry = keyOptionsEntry(key.KeyOptions)
	if key.Copies == c.Policy.Copies { // a node reports the policy's number for a key that has none of its own
		e.Copies = 0
	}
	if key.RotateEverySeconds > 0 {
		e.RotateEvery = api.FormatSeconds(key.RotateEverySeconds)
	}
	for _, fingerprint := range key.Clients {
		e.Clients = append(e.Clients, cmp.Or(clientNames[fingerprint], fingerprint))
	}
	return e
}

// Export returns the file that describes the cluster, in YAML or JSON.
func (c *Cluster) Export(asJSON bool) ([]byte, error) {
	content, err := json.MarshalIndent(c.document(), "", "  ")
	content = append(content, '\n')
	if err != nil {
		return content, err
	}
	if !asJSON {
		content, err = toYAML(content)
	}
	if len(content) > MaxBytes || countSeparators(content) > MaxSeparators {
		return nil, errTooLong
	}
	return content, err
}

func toYAML(content []byte) ([]byte, error) {
	root, err := parseJSON(content)
	if err != nil {
		return nil, err
	}
	var out bytes.Buffer
	writeMapping(&out, root, "")
	return out.Bytes(), nil
}

// writeMapping writes a mapping as YAML. The library's encoder would need gigabytes for 100,000 keys.
func writeMapping(out *bytes.Buffer, mapping *yaml.Node, indent string) {
	for pair := range slices.Chunk(mapping.Content, 2) {
		if indent == "" && pair[0].Value == "version" {
			out.WriteString("# Keep the next line last. It shows that the file is complete.\n")
		}
		out.WriteString(indent + formatScalar(pair[0]) + ":")
		switch n := pair[1]; {
		case n.Kind == yaml.ScalarNode:
			out.WriteString(" " + formatScalar(n) + "\n")
		case n.Kind == yaml.SequenceNode:
			out.WriteString(formatSequence(n, indent) + "\n")
		case len(n.Content) == 0:
			out.WriteString(" {}\n")
		default:
			out.WriteString("\n")
			writeMapping(out, n, indent+"  ")
		}
	}
}

// formatSequence formats a list on one line if it is short, and otherwise with one line for each item.
func formatSequence(n *yaml.Node, indent string) string {
	const maxWidth = 100
	var items []string
	for _, item := range n.Content {
		items = append(items, formatScalar(item))
	}
	if line := strings.Join(items, ", "); len(line) <= maxWidth {
		return " [" + line + "]"
	}
	dash := "\n" + indent + "  - "
	return dash + strings.Join(items, dash)
}

// A string needs no quotes if it matches plain but not keyword, because every YAML version then parses it as a string.
// plain matches a word that starts with a letter, a duration such as 30d, or a rate such as 100/1h.
var (
	plain   = regexp.MustCompile(`^([A-Za-z][\w./=*-]*|(\d+/)?\d+[dhms])$`)
	keyword = regexp.MustCompile(`^(?i:y|n|yes|no|on|off|true|false|null)$`)
)

// formatScalar formats a scalar from parseJSON, which marks strings with DoubleQuotedStyle.
func formatScalar(n *yaml.Node) string {
	if n.Style != yaml.DoubleQuotedStyle || (plain.MatchString(n.Value) && !keyword.MatchString(n.Value)) {
		return n.Value
	}
	return strconv.Quote(n.Value) // YAML supports all the escape sequences that Quote produces
}
