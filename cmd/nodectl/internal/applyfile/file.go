// Package applyfile reads and writes the file of nodectl export and nodectl apply: a cluster's policy,
// clients, keys and rules, in YAML or JSON.
//
// Guaranteed: a file that is cut off is refused, unless nothing of its content is missing. Values have the
// form in which nodes report them, so they can be compared. Not guaranteed: that a cluster accepts them.
package applyfile

import (
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// File is what a cluster should have. Its lists are sorted by name. In all its types, a pointer, slice or
// map is nil if the file leaves that field out. The cluster's value then stays as it is.
type File struct {
	Policy  Policy
	Clients []Client
	Keys    []Key
	Rules   []Rule

	skipped []string // a warning for each key of an issuer that is left out
}

// Policy has the settings of nodectl operator policy.
type Policy struct {
	Place
	Approvals, Copies, Threshold        *int
	StaleForSeconds, DeleteAfterSeconds *int64
	Legacy                              []string // sorted
	DualControl, RequireAudit           *bool
}

// Client is a user, auditor or approver. A role that the file defines is replaced by its rights.
type Client struct {
	Place
	Name        string
	Fingerprint string
	Public      []byte // nil if only the fingerprint is known, which is not enough to add an approver
	Role        api.Who
	Prefixes    []string   // sorted
	Verbs       []api.Verb // in the order of api.Verbs
	Limits      []Limit    // sorted by Keys
	Auth        api.ClientAuth
	Login       *api.LoginBinding
	Ends        *time.Time // the zero time is never
	Clusters    []string   `json:",omitempty"` // a token was made for one of those with these IDs
}

// Limit is a limit of a client. Without a count and hours, it is to be removed.
type Limit struct {
	Place
	api.Limit
}

// Key is a key without its versions.
type Key struct {
	Place
	Name, Type         string
	Usage              []api.Verb // in the order of api.Verbs
	Legacy             *bool
	Labels             map[string]string
	Copies             *int     // 0 is the cluster's policy
	Clients            []string // sorted fingerprints; empty is any client
	RotateEverySeconds *int64   // 0 is no schedule
}

// Rule is the approval rule of a key. With 0 approvals, it is to be removed.
type Rule struct {
	Place
	Key           string
	Approvals     int
	Approvers     []Approver // sorted by name
	ExcludesAsker bool
}

// Approver is an operator, or a client with the role approver.
type Approver struct {
	Name        string
	Fingerprint string // empty if the rule gives only the name
}

// Place is the position of an entry or a field in a file.
type Place struct {
	Line   int
	Path   string         // such as clients.app.verbs
	fields map[string]int // the line of each field
}

// Field returns the place of a field of this entry. A field that is left out has the entry's line.
func (p Place) Field(name string) Place {
	field := Place{Line: p.Line, Path: name}
	if line, ok := p.fields[name]; ok {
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
