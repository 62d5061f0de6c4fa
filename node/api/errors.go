package api

import (
	"encoding/json"
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"unicode"
)

// Code says what went wrong, for programs. Codes are stable.
type Code string

// Codes of the replicated state. Every node refuses the change with the same code.
const (
	CodeBadRequest Code = "bad_request" // malformed or out of limits: do not repeat it
	CodeNotFound   Code = "not_found"
	CodeExists     Code = "exists"
	CodeNotAllowed Code = "not_allowed" // the key's usage, the policy or a rule forbids it
	CodeConflict   Code = "conflict"    // based on a state that has changed since
	CodeExpired    Code = "expired"
	CodeTooMany    Code = "too_many"
	CodeWrongState Code = "wrong_state" // not possible now: disabled, pending, not approved
	// CodeUnknownKind is a command that some version does not know.
	CodeUnknownKind Code = "unknown_kind"
	// CodeUnapproved: the rule of the key demands approvals that are still missing. Repeat the
	// request when they are given.
	CodeUnapproved Code = "unapproved"
)

// Codes of the answering node itself.
const (
	CodeUnauthenticated Code = "unauthenticated" // no client key
	CodeForbidden       Code = "forbidden"       // this client key lacks the right
	CodeTooLarge        Code = "too_large"
	CodeTimeout         Code = "timeout" // the outcome is unknown: repeat with the same request ID
	CodeSealed          Code = "sealed"
	CodeNoQuorum        Code = "no_quorum"
	CodeStale           Code = "stale"   // without a quorum for longer than the policy allows
	CodeNoDKEK          Code = "no_dkek" // the cluster or the device has no DKEK yet
	CodeUnsupported     Code = "unsupported"
	CodeWrongPIN        Code = "wrong_pin"
	CodePINBlocked      Code = "pin_blocked"
	CodeDevice          Code = "device" // the device failed or is gone
	CodeDecryption      Code = "decryption_failed"
	CodeUnavailable     Code = "unavailable" // stopping, overloaded, or no node with the key answers
	CodeInternal        Code = "internal"
	// CodeLimited: a limit of this client forbids the use now. Other nodes would refuse it too.
	// Error.RetryAfterSeconds says when to try again.
	CodeLimited Code = "limited"
	// CodeUnchanged: a request with IfChanged asks for what is already in force, so no ceremony was opened.
	CodeUnchanged Code = "unchanged"
)

// Exit codes of nodectl.
const (
	ExitDone   = 0
	ExitFailed = 1
	ExitUsage  = 2
	ExitRetry  = 3 // sealed or no quorum: try again
	ExitFinal  = 4 // nodectl run: the node refuses its data folder, and would do so again

	ExitInvalid = 5 // nodectl key attest: the statement does not verify
	ExitAbsent  = 6 // nodectl key attest: the version has no statement

	ExitDrift = 7 // nodectl apply: the cluster differs from the file
)

// codeInfo has each code's HTTP status and exit code.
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

// Codes lists all codes, in no order.
func Codes() []Code {
	all := make([]Code, 0, len(codeInfo))
	for code := range codeInfo {
		all = append(all, code)
	}
	return all
}

// Known reports whether the code is in this package.
func (c Code) Known() bool { _, ok := codeInfo[c]; return ok }

// Status is the HTTP status that goes with the code; 500 for an unknown one.
func (c Code) Status() int {
	if m, ok := codeInfo[c]; ok {
		return m.status
	}
	return http.StatusInternalServerError
}

// Exit is the exit code with which nodectl reports the code.
func (c Code) Exit() int {
	if m, ok := codeInfo[c]; ok {
		return m.exit
	}
	return ExitFailed
}

// Error is the body of every answer that is not 2xx.
type Error struct {
	// Code for programs.
	Code Code `json:"code"`
	// Message for people: what failed, on which node and device.
	Message string `json:"message"`
	// Hint says what to do next.
	Hint string `json:"hint,omitempty"`
	// Node that answered, by name.
	Node string `json:"node,omitempty"`
	// Device concerned: kind and serial.
	Device string `json:"device,omitempty"`
	// Leader is the API address of the leader, set where the leader must be asked instead.
	Leader string `json:"leader,omitempty"`
	// TriesLeft is how many wrong PINs are left; null where no PIN was wrong.
	TriesLeft *int `json:"tries_left,omitempty"`
	// RetryAfterSeconds is the time before which the request would be refused again, with the code
	// "limited".
	RetryAfterSeconds float64 `json:"retry_after_seconds,omitempty"`
	// Holder is the node whose share was bad, by name.
	Holder string `json:"holder,omitempty"`
	// Pending is the ceremony that waits for approvals of this request; null with other codes than
	// "unapproved".
	Pending *Pending `json:"pending,omitempty"`
	// NoCluster says that the node is in no cluster, for example because it is still joining. Ask another node.
	NoCluster bool `json:"no_cluster,omitempty"`
	// Cause tells apart some errors of one code: "unknown_route", "unknown_parameter", "dkek_not_created", "rebuilding",
	// "fenced", "sink_missing", "key_forbids" or "key_unchanged".
	Cause Cause `json:"cause,omitempty"`
}

// packagePrefixes matches the names of packages with which their errors begin, alone or joined.
// They mean nothing to users.
var packagePrefixes = regexp.MustCompile(`(^|: |; |\n|\()(?:(?:node|fsm|dkek|hsm|soft|keyblob|drivers|smartcard|pkcs11|transport|secret|client|api): )+`)

// Plain turns an error's text into one line for people, without the names of packages.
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

// UnmarshalJSON reads an error, and passes each of its texts through [OneLine].
func (e *Error) UnmarshalJSON(content []byte) error {
	type plain Error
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

// Error gives the message, with the node that answered.
func (e *Error) Error() string {
	if e.Node == "" {
		return e.Message
	}
	return fmt.Sprintf("node %s: %s", e.Node, e.Message)
}

// Is lets errors.Is(err, &api.Error{Code: c}) match by the code.
func (e *Error) Is(target error) bool {
	t, ok := target.(*Error)
	return ok && *t == Error{Code: t.Code} && t.Code == e.Code
}
