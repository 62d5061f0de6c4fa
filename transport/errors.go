package transport

import (
	"errors"
	"fmt"
	"strings"
	"unicode/utf8"
)

var (
	// ErrNotMember is returned if this node's [Directory] does not list the other node as a member.
	ErrNotMember = errors.New("transport: peer is not a member of the cluster")
	// ErrTooLarge is returned if a request body exceeds [MaxBodySize]. The request was not sent.
	ErrTooLarge = errors.New("transport: request body is larger than 1 MiB")
	// ErrClosed reports that a call or dial failed because the [Server] has been closed. Such a call
	// or dial may also fail with another error, such as [context.Canceled].
	ErrClosed = errors.New("transport: closed")
)

// The values of [RemoteError.Code] that this package itself sends. Handlers may define more. Codes
// are part of the wire format, so the meaning of a code must never change.
const (
	CodeInternal      = "internal"       // the handler's error has no valid code of its own
	CodeUnknownMethod = "unknown-method" // no handler is registered for the method
	CodeNotMember     = "not-member"     // the remote node does not list the caller as a member
	CodeTooLarge      = "too-large"      // the request or the response exceeds MaxBodySize
	CodeMalformed     = "malformed"      // the request is incomplete or invalid
	CodeBusy          = "busy"           // too many nodes are joining at once
	CodeBadProof      = "bad-proof"      // the signature on a join request is invalid
	CodeJoinDisabled  = "no-join"        // the remote node has no join handler
	CodeUnavailable   = "unavailable"    // the remote node is shutting down
)

// A RemoteError is an error that another node sent in response to a peer RPC or join request.
//
// A handler chooses the code that its caller receives by returning a *RemoteError, or an error
// with the method
//
//	ErrorCode() string
//
// Either may be wrapped. Any other error is sent with [CodeInternal].
type RemoteError struct {
	Code    string // 1 to 64 characters from a-z, 0-9, "-", "_" and "."
	Message string // human-readable, at most 1024 bytes
}

func (e *RemoteError) Error() string {
	return fmt.Sprintf("transport: remote: %s (%s)", e.Message, e.Code)
}

// ErrorCode returns e.Code.
func (e *RemoteError) ErrorCode() string { return e.Code }

// toRemoteError converts a handler's error to the form in which it is sent. The receiver rejects
// an invalid code, invalid UTF-8 and an overlong message, so these are repaired here.
func toRemoteError(err error) *RemoteError {
	result := &RemoteError{Code: CodeInternal, Message: err.Error()}
	var remoteErr *RemoteError
	var codedErr interface{ ErrorCode() string }
	switch {
	case errors.As(err, &remoteErr):
		result.Code, result.Message = remoteErr.Code, remoteErr.Message
	case errors.As(err, &codedErr):
		result.Code = codedErr.ErrorCode()
	}
	if !isValidName(result.Code, maxErrorCodeLen) {
		result.Code = CodeInternal
	}

	result.Message = strings.ToValidUTF8(result.Message, "?")
	if len(result.Message) > maxErrorMessageLen {
		// Truncate at a rune boundary, so that the message remains valid UTF-8.
		end := maxErrorMessageLen
		for !utf8.RuneStart(result.Message[end]) {
			end--
		}
		result.Message = result.Message[:end]
	}
	return result
}

// isValidName reports whether name is a valid method name or error code: 1 to maxLen characters
// from a-z, 0-9, "-", "_" and ".".
func isValidName(name string, maxLen int) bool {
	if name == "" || len(name) > maxLen {
		return false
	}
	for _, c := range []byte(name) {
		isLetter := 'a' <= c && c <= 'z'
		isDigit := '0' <= c && c <= '9'
		isPunctuation := c == '-' || c == '_' || c == '.'
		if !isLetter && !isDigit && !isPunctuation {
			return false
		}
	}
	return true
}

// A FingerprintError reports that the node at an address presented a different key from the
// expected one. The address or the expected key may be wrong or stale, or the connection may have
// been intercepted.
type FingerprintError struct {
	Addr string
	Want Fingerprint // zero if no particular key was expected, as in Server.ProbeMemberKey
	Got  Fingerprint // zero if the node presented no key
}

func (e *FingerprintError) Error() string {
	return fmt.Sprintf("transport: %s presented the key fingerprint %s, expected %s", e.Addr, e.Got, e.Want)
}
