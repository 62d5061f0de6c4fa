package cli

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"slices"
	"strings"
	"syscall"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// WithHint wraps err with a hint, which is advice for the user that is printed below the error message.
func WithHint(hint string, err error) error { return hints.Wrap(hint, err) }

// ReportError prints err and its hint on stderr, and returns the exit code. If err is nil, it prints nothing.
func (a *App) ReportError(err error) int {
	if err == nil {
		return api.ExitDone
	}
	var exitErr *ExitError
	if errors.As(err, &exitErr) {
		if exitErr.Cause != nil {
			a.printError(err, exitErr.Cause.Error(), "")
		}
		return exitErr.Code
	}
	a.printError(err, api.Plain(err.Error()), a.HintFor(err))
	return ExitCode(err)
}

// printError prints message and hint as text or JSON, after removing recognisable secrets and control characters.
func (a *App) printError(err error, message, hint string) {
	message, hint = LowerFirst(api.OneLine(secret.Scrub(message))), api.OneLine(secret.Scrub(hint))
	message, hint = usage.ResolveManualPaths(message), usage.ResolveManualPaths(hint)
	if a.Output == "json" {
		a.printJSONError(err, message, hint)
		return
	}
	fmt.Fprintf(a.Err, "nodectl: %s\n", message)
	if hint != "" {
		a.recordAnnounced(hint)
		fmt.Fprintf(a.Err, "hint: %s\n", hint)
	}
}

// ExitCode returns the exit code for a non-nil error. It does not recognise an [ExitError]; [App.ReportError] does.
func ExitCode(err error) int {
	var usageErr *usage.Error
	var apiErr *api.Error
	var unreachableErr *client.UnreachableError
	var untrustedKeyErr *client.PinError
	var outcomeErr *client.OutcomeUnknownError
	var permanentErr *service.PermanentError
	switch {
	case errors.As(err, &usageErr):
		return api.ExitUsage
	case errors.As(err, &permanentErr):
		return api.ExitFinal
	case errors.As(err, &outcomeErr): // not retryable: a script that retried could make the change twice
		return api.ExitFailed
	case errors.As(err, &apiErr):
		return apiErr.Code.Exit()
	case errors.As(err, &unreachableErr) && !errors.As(err, &untrustedKeyErr) && !errors.Is(err, fs.ErrPermission):
		// Retrying does not help if the server's key matches no pinned member, or the user may not open the socket.
		return api.ExitRetry
	}
	return api.ExitFailed
}

// HintFor returns advice on what the user can do about err. The order of the cases matters, because one error can match
// several. The result is empty if no advice is known to suit the error.
func (a *App) HintFor(err error) string {
	var usageErr *usage.Error
	var apiErr *api.Error
	var unreachableErr *client.UnreachableError
	var untrustedKeyErr *client.PinError
	var outcomeErr *client.OutcomeUnknownError
	var agentErr *client.SSHAgentError
	var blockedErr *atomicfile.BlockedError
	switch {
	case errors.As(err, &outcomeErr) && a.hasRequestIDFlag:
		return "repeat the command with --request-id " + outcomeErr.Request +
			": the change is applied only once, even if this attempt succeeded"
	case errors.As(err, &outcomeErr):
		return "check whether the change was applied before you repeat the command"
	case errors.Is(err, fipsmode.ErrForbidden): // other hints would blame a file or a setting
		return fipsmode.Hint
	case hints.Has(err):
		return hints.ForError(err)
	case errors.As(err, &blockedErr):
		return blockedErr.Hint
	case errors.As(err, &agentErr):
		return agentErr.Hint
	case errors.As(err, &usageErr):
		command := usageErr.Command
		if command == "" {
			command = "nodectl"
		}
		return "see " + command + " --help"
	case retry.IsUnknownRoute(err):
		return "the node is too old for this command: upgrade it (docs/tasks/upgrade.md), " +
			"or specify a newer node with --addr"
	case errors.As(err, &apiErr):
		return cmp.Or(apiErr.Hint, hints.Default(apiErr.Code))
	case errors.As(err, &untrustedKeyErr):
		return "the cluster file may be out of date, or a different host is at that address: " +
			"compare fingerprints with nodectl cluster members -o wide on a node you trust"
	case errors.As(err, &unreachableErr) && slices.ContainsFunc(unreachableErr.Tries, IsPeerPortError):
		return PeerPortHint
	case errors.As(err, &unreachableErr) && slices.ContainsFunc(unreachableErr.Tries, isForeignServerError):
		return "the program at that address does not accept keycustodian clients: check the host and port. " +
			"If that program embeds the nodes, its developer must set APIListen in their Config " +
			"to serve the API on a separate port"
	case errors.As(err, &unreachableErr) && errors.Is(err, fs.ErrPermission):
		return SocketHint
	case errors.As(err, &unreachableErr):
		return "check NODECTL_ADDR and that the nodes are running (standalone nodes: systemctl status keycustodian); " +
			"to check each node, run nodectl cluster diagnose; " +
			"if members were replaced, get a current cluster file from an operator"
	case errors.Is(err, context.DeadlineExceeded):
		return "retry with a longer --timeout"
	case errors.Is(err, fs.ErrNotExist):
		return "check the path, or create the file first"
	case errors.Is(err, syscall.ENAMETOOLONG):
		return "specify the path of a file, not its content"
	case errors.Is(err, atomicfile.ErrForeignLink), errors.Is(err, syscall.ELOOP):
		return "specify a different file, or remove the link; ls -l shows its owner and where it points"
	case errors.Is(err, syscall.EISDIR):
		return "specify a file, not a directory"
	case errors.Is(err, syscall.ENOTDIR):
		return "specify a directory, not a file"
	case errors.Is(err, fs.ErrPermission):
		return "run as the owner of the file"
	case errors.Is(err, syscall.ENOSPC):
		return "free some disk space on this machine, or specify a file on another disk"
	case errors.Is(err, context.Canceled):
		return "the command was interrupted; you can run it again"
	}
	return ""
}

// SocketHint is the hint for a user who may not open a node's socket.
const SocketHint = "only root and the node's own user may open its socket: run the command with sudo"

// PeerPortHint is the hint for a client that connects to a port which serves only other nodes, and not the API.
const PeerPortHint = "if the node has api-listen set, this port accepts only other nodes: " +
	"pass the api-listen address with --addr or NODECTL_ADDR. " +
	"Then update the cluster file with nodectl --addr HOST:PORT cluster refresh"

// IsPeerPortError reports whether err is the TLS alert internal_error (80), with which a node rejects a client on a
// port that does not serve the API.
func IsPeerPortError(err error) bool {
	var opErr *net.OpError
	return errors.As(err, &opErr) && opErr.Op == "remote error" && opErr.Err.Error() == tls.AlertError(80).Error()
}

// isForeignServerError reports whether err suggests that the server is not a node: it closed the connection, or
// responded to the handshake with something other than TLS.
func isForeignServerError(err error) bool {
	return errors.Is(err, syscall.ECONNRESET) || errors.Is(err, io.EOF) || errors.As(err, new(tls.RecordHeaderError))
}

// LowerFirst converts the first letter of text to lower case if the rest of the first word consists of lower-case ASCII
// letters. It therefore preserves identifiers and abbreviations, such as "PIN".
func LowerFirst(text string) string {
	word, _, _ := strings.Cut(text, " ")
	startsUpper := word != "" && word[0] >= 'A' && word[0] <= 'Z'
	if !startsUpper || strings.ContainsFunc(word[1:], func(r rune) bool { return r < 'a' || r > 'z' }) {
		return text
	}
	return strings.ToLower(word) + text[len(word):]
}

// ExitError makes nodectl exit with a specific code. Cause is nil if the failed command has already reported the
// reason. Otherwise, as when a command could not be started, Cause is printed without a hint.
type ExitError struct {
	Code  int
	Cause error
}

func (e *ExitError) Error() string {
	if e.Cause != nil {
		return e.Cause.Error()
	}
	return fmt.Sprintf("the command exited with code %d", e.Code)
}
