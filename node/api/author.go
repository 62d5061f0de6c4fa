package api

import "time"

// Author is who asked for a change, with the name that they had then.
type Author struct {
	// Name of the operator, client or member.
	Name string `json:"name"`
	// Fingerprint of its key.
	Fingerprint string `json:"fingerprint"`
	// Role is "operator", "client", or "member" for a program that embeds a node.
	Role string `json:"role"`
	// Former is set for an operator who has been removed since.
	Former bool `json:"former,omitempty"`
}

// String returns the name, with the role unless it is a present operator's.
func (a Author) String() string {
	switch {
	case a.Former:
		return a.Name + " (former operator)"
	case a.Role != string(Operator):
		return a.Name + " (" + a.Role + ")"
	}
	return a.Name
}

// Act says who did something that lasts. It is not known of what was done below command version 8.
type Act struct {
	By Author `json:"by"`
	// AcceptedBy is the operator who let it stand after its author was removed.
	AcceptedBy *Author `json:"accepted_by,omitempty"`
}

// String names the author, and who accepted the act. For nil it returns "not known".
func (a *Act) String() string {
	switch {
	case a == nil:
		return "not known"
	case a.AcceptedBy != nil:
		return a.By.String() + ", accepted by " + a.AcceptedBy.String()
	}
	return a.By.String()
}

// MadeQuery asks what an operator has made or accepted.
type MadeQuery struct {
	// Operator is the name or fingerprint of a present or former operator; empty: all former ones.
	Operator string `query:"operator"`
}

// Made is what operators have made or accepted, and is still there.
type Made struct {
	// Clients that they added, or to which they were the last to give rights.
	Clients []Client `json:"clients"`
	// Tokens that have not expired. They end with their maker's removal.
	Tokens []Token `json:"tokens"`
	// Deletions that are pending, 1000 at most.
	Deletions []Deletion `json:"deletions"`
	// MoreDeletions is how many deletions are left out.
	MoreDeletions int `json:"more_deletions,omitempty"`
	// Members that joined by their tokens.
	Members []Invited `json:"members"`
	// NotKnown is how many clients, tokens and pending deletions do not say who made them.
	NotKnown int `json:"not_known,omitempty"`
	// Changes are the other lasting changes that they or their clients made, the newest first, and 1000 of each kind at most.
	Changes []LastingChange `json:"changes,omitempty"`
	// MoreChanges is how many changes of each kind are left out.
	MoreChanges map[string]int `json:"more_changes,omitempty"`
	// ChangesSince is set if Changes lacks what was done before this time, because the state no longer has those audit records.
	ChangesSince *time.Time `json:"changes_since,omitempty"`
}

// LastingChange is a change that outlasts the removal of the operator who is responsible for it.
type LastingChange struct {
	// Kind of the change, such as "schedule", "certificate", "import" or "limit". Kinds may be added.
	Kind string `json:"kind"`
	// Target is the key, version, client, member or device that was changed.
	Target string `json:"target"`
	// Made says who made it; null for a schedule that is older than the audit records of the state.
	Made *Act `json:"made,omitempty"`
	// Action is that of its audit record, such as "key.schedule"; empty if Made is null.
	Action string `json:"action,omitempty"`
	// At is when it was made; null if Made is.
	At *time.Time `json:"at,omitempty"`
	// Advice says what to do if the change is not wanted.
	Advice string `json:"advice"`
}

// Deletion is a pending deletion.
type Deletion struct {
	// Key is NAME@VERSION.
	Key string `json:"key"`
	// DeleteAt is when it falls due.
	DeleteAt time.Time `json:"delete_at"`
	// Deleted says who asked for it.
	Deleted *Act `json:"deleted"`
}

// Invited is a member that joined by a token.
type Invited struct {
	// Name of the member.
	Name string `json:"name"`
	// Token says who made the token.
	Token *Act `json:"token"`
}

// AcceptRequest lets a client or a pending deletion of a former operator stand. It has one of its fields.
type AcceptRequest struct {
	// Client is a name or a fingerprint.
	Client string `json:"client,omitempty"`
	// Deletion is a key's name, or NAME@VERSION. It is destroyed when its wait is over.
	Deletion string `json:"deletion,omitempty"`
}
