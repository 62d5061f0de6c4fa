package api

import (
	"encoding/json"
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"unicode"
)

// Code is a machine-readable error code. Codes are stable.
type Code string

// A node returns these codes when the replicated state machine rejects a change. Every node returns the same code.
const (
	CodeBadRequest Code = "bad_request" // the request is malformed or out of range; do not retry it
	CodeNotFound   Code = "not_found"
	CodeExists     Code = "exists"
	CodeNotAllowed Code = "not_allowed" // the key's usage, the policy or a rule forbids it
	CodeConflict   Code = "conflict"    // the request is based on state that has since changed
	CodeExpired    Code = "expired"
	CodeTooMany    Code = "too_many"
	CodeWrongState Code = "wrong_state" // for example, the target is disabled, pending or not approved
	// CodeUnknownKind means that some node's version does not support the command.
	CodeUnknownKind Code = "unknown_kind"
	// CodeUnapproved means that the request requires approvals that are still missing, for example
	// under the key's approval rule. Retry the request once it is approved.
	CodeUnapproved Code = "unapproved"
)

// These codes originate in the responding node.
const (
	CodeUnauthenticated Code = "unauthenticated" // the caller presented no client key
	CodeForbidden       Code = "forbidden"       // the caller does not have the permission
	CodeTooLarge        Code = "too_large"
	CodeTimeout         Code = "timeout" // the outcome is unknown; retry with the same request ID
	CodeSealed          Code = "sealed"  // the node cannot operate, for example until it receives its seal secret
	CodeNoQuorum        Code = "no_quorum"
	CodeStale           Code = "stale"   // the node has had no quorum for longer than the policy allows
	CodeNoDKEK          Code = "no_dkek" // the cluster or the device has no DKEK yet
	CodeUnsupported     Code = "unsupported"
	CodeWrongPIN        Code = "wrong_pin"
	CodePINBlocked      Code = "pin_blocked"
	CodeDevice          Code = "device" // the device failed or is gone
	CodeDecryption      Code = "decryption_failed"
	CodeUnavailable     Code = "unavailable" // the node is stopping or overloaded, or no node with the key responds
	CodeInternal        Code = "internal"
	// CodeLimited means that one of the client's limits forbids the operation now. Other nodes would
	// reject it too. Error.RetryAfterSeconds specifies when to retry.
	CodeLimited Code = "limited"
	// CodeUnchanged means that no ceremony was opened, because the request sets IfChanged (see [GovernRequest]) and
	// would change nothing.
	CodeUnchanged Code = "unchanged"
)

// Exit codes of nodectl.
const (
	ExitDone   = 0
	ExitFailed = 1
	ExitUsage  = 2
	ExitRetry  = 3 // sealed or no quorum: try again
	ExitFinal  = 4 // nodectl run: the node rejects its data directory, and restarting will not help

	ExitInvalid = 5 // nodectl key attest: the statement does not verify
	ExitAbsent  = 6 // nodectl key attest: the version has no statement

	ExitDrift = 7 // nodectl apply: the cluster differs from the file
)

// codeInfo maps each code to its HTTP status and exit code.
var codeInfo = map[Code]struct{ status, exit int }{
	CodeBadRequest:      {http.StatusBadRequest, ExitFailed},
	CodeNotFound:        {http.StatusNotFound, ExitFailed},
	CodeExists:          {http.StatusConflict, ExitFailed},
	CodeNotAllowed:      {http.StatusForbidden, ExitFailed},
	CodeConflict:        {http.StatusConflict, ExitFailed},
	CodeExpired:         {http.StatusGone, ExitFailed},
	CodeTooMany:         {http.StatusUnprocessableEntity, ExitFailed},
	CodeWrongState:      {http.StatusConflict, ExitFailed},
	CodeUnknownKind:     {http.StatusNotImplemented, ExitFailed},
	CodeUnapproved:      {http.StatusConflict, ExitFailed},
	CodeUnauthenticated: {http.StatusUnauthorized, ExitFailed},
	CodeForbidden:       {http.StatusForbidden, ExitFailed},
	CodeTooLarge:        {http.StatusRequestEntityTooLarge, ExitFailed},
	CodeTimeout:         {http.StatusGatewayTimeout, ExitFailed},
	CodeSealed:          {http.StatusServiceUnavailable, ExitRetry},
	CodeNoQuorum:        {http.StatusServiceUnavailable, ExitRetry},
	CodeStale:           {http.StatusServiceUnavailable, ExitRetry},
	CodeNoDKEK:          {http.StatusConflict, ExitFailed},
	CodeUnsupported:     {http.StatusUnprocessableEntity, ExitFailed},
	CodeWrongPIN:        {http.StatusForbidden, ExitFailed},
	CodePINBlocked:      {http.StatusForbidden, ExitFailed},
	CodeDevice:          {http.StatusInternalServerError, ExitFailed},
	CodeDecryption:      {http.StatusUnprocessableEntity, ExitFailed},
	CodeUnavailable:     {http.StatusServiceUnavailable, ExitFailed},
	CodeInternal:        {http.StatusInternalServerError, ExitFailed},
	CodeUnchanged:       {http.StatusConflict, ExitFailed},
	CodeLimited:         {http.StatusTooManyRequests, ExitFailed},
}

// Codes returns all codes in an unspecified order.
func Codes() []Code {
	all := make([]Code, 0, len(codeInfo))
	for code := range codeInfo {
		all = append(all, code)
	}
	return all
}

// Known reports whether this package defines the code.
func (c Code) Known() bool { _, ok := codeInfo[c]; return ok }

// Status returns the HTTP status for the code, or 500 if the code is unknown.
func (c Code) Status() int {
	if info, ok := codeInfo[c]; ok {
		return info.status
	}
	return http.StatusInternalServerError
}

// Exit returns nodectl's exit code for the code, or [ExitFailed] if the code is unknown.
func (c Code) Exit() int {
	if info, ok := codeInfo[c]; ok {
		return info.exit
	}
	return ExitFailed
}

// Error is the body of every error response.
type Error struct {
	// Code is the machine-readable error code.
	Code Code `json:"code"`
	// Message is a human-readable description of what failed, and on which node and device.
	Message string `json:"message"`
	// Hint suggests what to do next.
	Hint string `json:"hint,omitempty"`
	// Node is the name of the responding node.
	Node string `json:"node,omitempty"`
	// Device is the kind and serial number of the affected device.
	Device string `json:"device,omitempty"`
	// Leader is the leader's API address. It is set if the request must be sent to the leader instead.
	Leader string `json:"leader,omitempty"`
	// TriesLeft is the number of remaining PIN attempts. It is set only after a wrong PIN.
	TriesLeft *int `json:"tries_left,omitempty"`
	// RetryAfterSeconds accompanies the code "limited", and is the minimum delay before a retry can succeed.
	RetryAfterSeconds float64 `json:"retry_after_seconds,omitempty"`
	// Holder is the name of the node whose share was invalid.
	Holder string `json:"holder,omitempty"`
	// Pending is the ceremony that collects the approvals for this request. It is set only with the code
	// "unapproved".
	Pending *Pending `json:"pending,omitempty"`
	// NoCluster is true if the node belongs to no cluster, for example because it is still joining. Try another node.
	NoCluster bool `json:"no_cluster,omitempty"`
	// Cause distinguishes some errors that share a code: "unknown_route", "unknown_parameter", "dkek_not_created",
	// "rebuilding", "starting", "fenced", "sink_missing", "key_forbids", "key_unchanged", "last_copy" or
	// "token_removed".
	Cause Cause `json:"cause,omitempty"`
}

// packagePrefixes matches prefixes such as "fsm: " at the start of an error message, or of a wrapped
// or joined error within it. Package names mean nothing to users. Group 1 is the separator before the prefixes.
var packagePrefixes = regexp.MustCompile(`(^|: |; |\n|\()(?:(?:node|fsm|dkek|hsm|soft|keyblob|drivers|smartcard|pkcs11|transport|secret|client|api): )+`)

// Plain prepares an error message for display. It removes package prefixes such as "fsm: ", and joins lines with "; ".
func Plain(text string) string {
	return strings.ReplaceAll(packagePrefixes.ReplaceAllString(text, "$1"), "\n", "; ")
}

// OneLine makes text from another machine safe to show in a terminal or a log. Characters
// that control a terminal, begin a new line or change the direction of writing become spaces.
func OneLine(text string) string {
	return strings.Map(func(r rune) rune {
		if !unicode.IsGraphic(r) {
			return ' '
		}
		return r
	}, text)
}

// UnmarshalJSON decodes an error, and sanitises its strings with [OneLine].
func (e *Error) UnmarshalJSON(content []byte) error {
	type plain Error // has no methods, so Unmarshal does not recurse
	if err := json.Unmarshal(content, (*plain)(e)); err != nil {
		return err
	}
	e.Code, e.Cause = Code(OneLine(string(e.Code))), Cause(OneLine(string(e.Cause)))
	for _, text := range []*string{&e.Message, &e.Hint, &e.Node, &e.Device, &e.Leader, &e.Holder} {
		*text = OneLine(*text)
	}
	if e.Pending != nil {
		e.Pending.Ceremony = OneLine(e.Pending.Ceremony)
	}
	return nil
}

// Error returns the message, prefixed with the name of the responding node if it is known.
func (e *Error) Error() string {
	if e.Node == "" {
		return e.Message
	}
	return fmt.Sprintf("node %s: %s", e.Node, e.Message)
}

// Is lets errors.Is(err, &api.Error{Code: c}) match by code. The target must have no other field set.
func (e *Error) Is(target error) bool {
	t, ok := target.(*Error)
	isCodeOnly := ok && *t == Error{Code: t.Code}
	return isCodeOnly && t.Code == e.Code
}
