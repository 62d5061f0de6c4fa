// Package applycmd implements nodectl export and nodectl apply, and the YAML or JSON file in which they describe a
// cluster's policy, clients, keys and approval rules.
//
// Start with [File], the desired state, which [Parse] reads. [Cluster] is the current state, which [Cluster.Export]
// writes. [ApplyCommand] compares the two and applies the differences as a single plan.
//
// Parse rejects a truncated file, unless none of its content was lost. It normalises values to the form in which nodes
// report them, so that they can be compared directly. It does not guarantee that a cluster will accept them.
package applycmd

import (
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/clientcmd"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// File is the desired configuration of a cluster. Its lists are sorted by name. In File and the types that it contains,
// a pointer, slice or map is nil if the file omits the field. The cluster's value is then left unchanged.
type File struct {
	Policy  Policy
	Clients []Client
	Keys    []Key
	Rules   []Rule

	issuerKeyWarnings []string // a warning for each JWT issuer key that was skipped
}

// Policy holds the cluster-wide settings, which nodectl operator policy also sets.
// [api.Policy] documents the fields, except Approvals, which is the number of operators who must approve a ceremony.
type Policy struct {
	Place
	Approvals, Copies, Threshold        *int
	StaleForSeconds, DeleteAfterSeconds *int64
	Legacy                              []string // the legacy key types that may be created, sorted
	DualControl, RequireAudit           *bool
}

// Client is a user of keys, an auditor, an approver or a fetcher of backups. A file can also define roles of its own,
// which are named sets of permissions. A client with such a role becomes a user with those permissions.
type Client struct {
	Place
	Name        string
	Fingerprint string
	Public      []byte // nil if only the fingerprint is known, which is not enough to add an approver
	Role        api.Who
	Prefixes    []string          // select the keys that the client may use, by name; sorted
	Verbs       []api.Verb        // the permitted operations, in the order of api.Verbs
	Limits      []Limit           // sorted by Keys
	Auth        api.ClientAuth    // whether the client authenticates with a key, a token or a login
	Login       *api.LoginBinding // for a login, the JWTs that are accepted
	Ends        *time.Time        // the expiry; the zero time means never

	// Clusters applies only to a client with a token. It holds the IDs of the clusters for which the token may have
	// been created: the cluster that exported the file, and those from which that cluster was rebuilt.
	Clusters []string `json:",omitempty"`

	// DefaultSession is true if a login's session-length is "default". Login.SessionSeconds is then zero, as it is if
	// the file omits the field.
	DefaultSession bool
}

// Limit restricts how often or when a client may use some keys. It holds only the settings that the file specifies,
// and the others stay unchanged. Without any setting, it removes the limit.
type Limit struct {
	Place
	api.Limit
	clientcmd.Lifted
}

// Key holds the settings of a key, without its versions.
type Key struct {
	Place
	Name, Type string
	Usage      []api.Verb // in the order of api.Verbs
	Legacy     *bool
	Labels     map[string]string
	fsm.KeyOptionsEdit
	Clients            []string // sorted fingerprints; an empty list allows any client
	RotateEverySeconds *int64   // 0 disables scheduled rotation
}

// Rule is the approval rule of a key. The fields that the file omits keep their values.
type Rule struct {
	Place
	Key           string
	Approvals     int
	Approvers     []Approver // sorted by name; nil if the file omits the field
	ExcludesAsker bool       // the requester's own approval does not count
	IncludesAsker bool       // the file sets exclude-asker to false; if it omits the field, neither flag is set

	OmitsApprovals bool // Approvals is 0 because the file omits the field
}

// isRemoval reports whether the entry is "none", which removes the key's rule.
func (r Rule) isRemoval() bool { return r.Approvals == 0 && !r.OmitsApprovals }

// Approver is an operator, or a client with the role approver.
type Approver struct {
	Name        string
	Fingerprint string // empty if the rule specifies only the name
}

// Place is the position of an entry or a field in a file.
type Place struct {
	Line       int
	Path       string         // such as clients.app.verbs
	fieldLines map[string]int // the line of each field
}

// Field returns the position of one of the entry's fields. For an omitted field, it uses the entry's line.
func (p Place) Field(name string) Place {
	field := Place{Line: p.Line, Path: name}
	if line, ok := p.fieldLines[name]; ok {
		field.Line = line
	}
	if p.Path != "" {
		field.Path = p.Path + "." + name
	}
	return field
}

// Errorf returns an error that begins with the line and the field.
func (p Place) Errorf(format string, args ...any) error {
	if p.Path == "" {
		return fmt.Errorf("line %d: %w", p.Line, fmt.Errorf(format, args...))
	}
	return fmt.Errorf("line %d: %s: %w", p.Line, p.Path, fmt.Errorf(format, args...))
}
