package api

import "time"

// Removing an operator does not undo their lasting changes: for example, a client that they added retains its access.
// The cluster therefore records the author of such changes, so that the remaining operators can review them. An
// operator then either undoes a change or accepts it, which means taking over the responsibility for it.

// Author identifies who requested a change.
type Author struct {
	// Name is the name that the operator, client or member had at that time.
	Name string `json:"name"`
	// Fingerprint identifies the author's key.
	Fingerprint string `json:"fingerprint"`
	// Role is "operator", "client", or "member" for a program that embeds a node.
	Role string `json:"role"`
	// Former is true for an operator who has since been removed.
	Former bool `json:"former,omitempty"`
}

// String returns the name, followed by the role unless the author is a current operator.
func (a Author) String() string {
	switch {
	case a.Former:
		return a.Name + " (former operator)"
	case a.Role != string(Operator):
		return a.Name + " (" + a.Role + ")"
	}
	return a.Name
}

// Act attributes a lasting change to its author. Changes made before command version 8 have no attribution.
type Act struct {
	By Author `json:"by"`
	// AcceptedBy is the operator who accepted the change after its author was removed.
	AcceptedBy *Author `json:"accepted_by,omitempty"`
}

// String returns the author and, if there is one, the accepting operator. It returns "not known" if a is nil.
func (a *Act) String() string {
	switch {
	case a == nil:
		return "not known"
	case a.AcceptedBy != nil:
		return a.By.String() + ", accepted by " + a.AcceptedBy.String()
	}
	return a.By.String()
}

// MadeQuery requests the lasting changes that an operator has made or accepted.
type MadeQuery struct {
	// Operator is the name or fingerprint of a current or former operator. Empty means all former operators.
	Operator string `query:"operator"`
}

// Made lists the changes that the selected operators made or accepted and that are still in effect.
type Made struct {
	// Clients are the clients that the operators added, or to which they were the last to grant permissions.
	Clients []Client `json:"clients"`
	// Tokens are the unexpired join tokens. A token is revoked when its creator is removed.
	Tokens []Token `json:"tokens"`
	// Deletions lists up to 1000 pending deletions.
	Deletions []Deletion `json:"deletions"`
	// MoreDeletions is the number of omitted deletions.
	MoreDeletions int `json:"more_deletions,omitempty"`
	// Members are the members that joined with the operators' tokens.
	Members []Invited `json:"members"`
	// NotKnown is the number of clients, tokens and pending deletions that have no recorded author.
	NotKnown int `json:"not_known,omitempty"`
	// Changes are the other lasting changes by the operators or their clients, newest first, up to 1000 of each kind.
	Changes []LastingChange `json:"changes,omitempty"`
	// MoreChanges is the number of omitted changes of each kind.
	MoreChanges map[string]int `json:"more_changes,omitempty"`
	// ChangesSince is set if Changes covers only the period since this time, because the replicated state no longer
	// has the earlier audit records.
	ChangesSince *time.Time `json:"changes_since,omitempty"`
}

// LastingChange is a change that outlasts the removal of the operator who is responsible for it.
type LastingChange struct {
	// Kind classifies the change, for example as "schedule", "certificate", "import" or "limit". Kinds may be added.
	Kind string `json:"kind"`
	// Target is the key, version, client, member or device that was changed.
	Target string `json:"target"`
	// Made identifies the author. It is omitted for a schedule that predates the audit records in the replicated state.
	Made *Act `json:"made,omitempty"`
	// Action is the action in the change's audit record, such as "key.schedule". It is omitted if Made is omitted.
	Action string `json:"action,omitempty"`
	// At is the time of the change. It is omitted if Made is omitted.
	At *time.Time `json:"at,omitempty"`
	// Advice explains what to do if the change is unwanted.
	Advice string `json:"advice"`
}

// Deletion is a pending deletion.
type Deletion struct {
	// Key is NAME@VERSION.
	Key string `json:"key"`
	// DeleteAt is when the deletion is due.
	DeleteAt time.Time `json:"delete_at"`
	// Deleted identifies who requested the deletion.
	Deleted *Act `json:"deleted"`
}

// Invited is a member that joined with a join token.
type Invited struct {
	// Name is the member's name.
	Name string `json:"name"`
	// Token identifies who created the token.
	Token *Act `json:"token"`
}

// AcceptRequest makes the caller responsible for a client that a former operator added, or for a deletion that a
// former operator requested. Exactly one field must be set.
type AcceptRequest struct {
	// Client is a name or a fingerprint.
	Client string `json:"client,omitempty"`
	// Deletion is a key's name, or NAME@VERSION. The versions are destroyed when their waiting period ends.
	Deletion string `json:"deletion,omitempty"`
}
