// Package hints words the advice that nodes and nodectl show with an error or a warning. Its table has the advice for
// each [cause.Kind], and is the only place outside cmd that names commands. [ForError] returns the advice for an
// error, and [Default] the fallback for an error code. Its API may change in any release.
//
// The advice for a device that nodectl opens itself, without a node, is in cmd/nodectl/internal/localdevice.
package hints

import (
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
)

// Default returns the hint for an error that has no more specific one, or "" if no advice suits every error
// with that code.
func Default(code api.Code) string { return For(byCode[code]) }

// KeepDataDir follows any advice to start with an empty data directory. The same error can occur on every node, and
// deleting all the directories would destroy the DKEK.
const KeepDataDir = " (keep the old directory, which may hold a share of the DKEK)"

// SocketCommand returns the start of a nodectl command that connects to a node's local socket.
func SocketCommand(embedded bool) string { return For(cause.SocketRequired, SocketPath(embedded)) }

// SocketPath returns the path of a node's local socket. For an embedded node, the path is a placeholder, because the
// host program chooses it.
func SocketPath(embedded bool) string {
	if embedded {
		return "SOCKET"
	}
	return "/run/keycustodian/socket"
}

var byCode = map[api.Code]cause.Kind{
	api.CodeTooMany:         cause.LimitReached,
	api.CodeUnknownKind:     cause.MixedVersions,
	api.CodeUnapproved:      cause.ApprovalNotOpen,
	api.CodeUnauthenticated: cause.NoCallerKey,
	api.CodeForbidden:       cause.Forbidden,
	api.CodeTooLarge:        cause.RequestTooLarge,
	api.CodeUnchanged:       cause.Unchanged,
	api.CodeLimited:         cause.RateLimited,
	api.CodeTimeout:         cause.TimedOut,
	api.CodeSealed:          cause.Sealed,
	api.CodeNoQuorum:        cause.NoQuorum,
	api.CodeStale:           cause.Stale,
	api.CodeNoDKEK:          cause.NoDKEK,
	api.CodeWrongPIN:        cause.WrongPIN,
	api.CodePINBlocked:      cause.PINBlocked,
	api.CodeDevice:          cause.DeviceFailed,
	api.CodeDecryption:      cause.DecryptionFailed,
	api.CodeInternal:        cause.Internal,
}

// CurveDevice is the advice for a key on a curve that software devices refuse, if no other device can hold it.
const CurveDevice = "use a card or PKCS #11 token that is enrolled for that curve, such as SoftHSM2 " +
	"(docs/tasks/keys.md)"

// WrappedCurveDevice replaces [CurveDevice] if the key is already wrapped. Cards and tokens have different formats,
// and only a software device converts between them.
const WrappedCurveDevice = "use a device of the kind that wrapped the key, enrolled for that curve " +
	"(docs/tasks/keys.md)"
