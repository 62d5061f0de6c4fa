// Package cli provides what the commands of nodectl share: global flags, connections to a cluster, key files, error
// reporting, and the layout of output, help and man pages.
//
// Start with [App], which represents one invocation of nodectl. A typical command connects with [App.WithSession],
// sends requests with [Session.Call], and prints the result with [App.PrintResult]. It returns any error to [App.Run],
// which prints the error with a hint and chooses the exit code.
//
// Commands have the form "nodectl NOUN VERB", so a noun is a command group and a verb is a subcommand. The caller is
// the operator or client who runs nodectl. The caller's cluster file lists the members' addresses and fingerprints.
//
// The package follows these conventions:
//
//   - Results go to stdout. Progress, warnings, confirmation prompts and errors go to stderr.
//   - Messages, table cells and JSON are sanitised, because text from a node may contain terminal control characters.
//   - Text has the same words and rows everywhere. Only a terminal gets shortened tables, wrapping and prompts.
package cli

import (
	"context"
	"crypto"
	"crypto/fips140"
	"encoding/hex"
	"errors"
	"io"
	"net"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// Streams are the standard input, output and error streams of a command.
type Streams struct {
	In       io.Reader
	Out, Err io.Writer
}

// DeviceOpener opens a device by its URI. seal is the node's seal secret. If enrolling is true, the device is about to
// be enrolled (registered with a node), and is opened for all key types that it may support, regardless of any existing
// enrolment.
type DeviceOpener func(ctx context.Context, uri string, seal *hsm.Secret, enrolling bool) (hsm.Token, error)

// App holds the streams, environment and shared flags of one invocation of nodectl.
type App struct {
	Streams
	Getenv func(string) string
	// Devices opens a device for the commands that access one directly. If it is nil, package hsm/drivers is used.
	Devices DeviceOpener
	// Dial opens a session's connections to the nodes. If it is nil, TCP is used.
	Dial func(ctx context.Context, address string) (net.Conn, error)
	// LocalSockets are the paths at which [App.SocketClient] looks for a node if no address is specified.
	LocalSockets []string
	// Commands adds all commands and their shell completion to root.
	Commands func(a *App, root *cobra.Command)
	// OfferApproval, if set, lets the caller approve the ceremony that their own request is waiting for. file is
	// the input of the request's key operation, or empty.
	OfferApproval func(ctx context.Context, s *Session, id, file string)

	Addr, clusterFlag, Key, PassphraseFile string // --addr, --cluster, --key and --passphrase-file

	Output           string          // --output: "text", "wide" or "json"
	timeout          time.Duration   // --timeout; 0 means no limit
	Yes              bool            // --yes: skip confirmation prompts
	StepRetries      uint            // --retries: how many more retried plan steps may be signed without a prompt
	escrowDir        string          // --escrow, of [App.RegisterEscrowFlags]
	escrowKeyFile    string          // --identity, likewise
	NoPrompt         bool            // disables passphrase prompts and ssh-agent; set during shell completion
	RequestID        string          // --request-id
	hasRequestIDFlag bool            // the running command accepts --request-id
	Approval         client.Approval // options for requests that need approvals
	ProgressDelay    time.Duration   // how long an operation runs before progress is shown; 0 means one second
	SSHAgentErr      error           // if not nil, loading the caller's key from ssh-agent fails with this error
	keys             *keyCache       // set by Run
	announced        *sync.Map       // the IDs in the approval commands that have been printed; set by Run
	answers          *answerReader   // set by Run
	selfApprove      bool            // an operator approves their own request under dual control
	wait             *approvalWait   // set by WithApprovalProgress; nil in other commands
}

// Run runs one command line and returns the exit code.
func (a *App) Run(ctx context.Context, args []string) int {
	a.keys = &keyCache{loaded: map[string]crypto.Signer{}}
	defer a.keys.close()
	a.announced, a.answers = new(sync.Map), new(answerReader)
	root := a.RootCommand()
	if err := checkRemovedCommand(root, args); err != nil {
		if hasJSONOutputFlag(args) {
			a.Output = "json"
		}
		return a.ReportError(err)
	}
	root.SetArgs(args)
	root.SetIn(a.In)
	root.SetErr(a.Err)
	root.SetFlagErrorFunc(func(c *cobra.Command, err error) error {
		if hasJSONOutputFlag(args) { // the parser may have stopped before it reached --output
			a.Output = "json"
		}
		return flagUsageError(c, err)
	})
	c, err := execute(ctx, root)
	if err == nil {
		// A request for help on an unknown command is reported, but the exit code remains 0.
		a.ReportError(checkHelpTopic(c))
	}
	if errors.Is(err, operator.ErrInvalid) { // package operator rejected the command's arguments
		err = &usage.Error{Cause: err}
	}
	var usageErr *usage.Error
	if errors.As(err, &usageErr) && usageErr.Command == "" {
		usageErr.Command = c.CommandPath()
	}
	return a.ReportError(a.withPasteHint(err, args))
}

// execute runs root, and returns the command that the arguments selected.
//
// Under GODEBUG=fips140=only, Go panics on any use of SHA-1 or MD5, which many formats of keys and certificates
// require, partly inside other modules. In that mode, execute returns such a panic as an error.
func execute(ctx context.Context, root *cobra.Command) (c *cobra.Command, err error) {
	if fips140.Enforced() {
		defer func() {
			if recovered := recover(); recovered != nil {
				if c, err = root, fipsmode.ExplainPanic(recovered); err == nil {
					panic(recovered)
				}
			}
		}()
	}
	return root.ExecuteContextC(ctx)
}

// RootCommand returns the root of the command tree, with the global flags and all subcommands.
func (a *App) RootCommand() *cobra.Command {
	root := &cobra.Command{
		Use:   "nodectl NOUN VERB",
		Short: "run, manage and use a keycustodian cluster",
		Long:  rootHelp, Example: rootExample,
		SilenceErrors: true, SilenceUsage: true,
		PersistentPreRunE: func(c *cobra.Command, _ []string) error {
			trimListFlags(c.Flags())
			// Cobra checks the required flags later, at a point where its error cannot be turned into a usage.Error.
			if err := c.ValidateRequiredFlags(); err != nil {
				return &usage.Error{Cause: err}
			}
			if a.Output != "text" && a.Output != "wide" && a.Output != "json" {
				return usage.Errorf("invalid output format %q: must be text, wide or json", a.Output)
			}
			if c.Flags().Lookup("identity") != nil { // the command may read an escrow key
				a.SharePassphrase()
			}
			a.hasRequestIDFlag = c.Flags().Lookup("request-id") != nil
			if _, err := ParseRequestID(a.RequestID); a.RequestID != "" && err != nil {
				return err
			}
			// An output file must not overwrite a protected input file.
			return a.checkOutputs(c.Flags())
		},
	}

	flags := root.PersistentFlags()
	flags.StringVar(&a.Addr, "addr", "", "node addresses, as `HOST:PORT,...` or unix:/path (env NODECTL_ADDR)")
	flags.StringVar(&a.clusterFlag, "cluster", "", "cluster `FILE` (env NODECTL_CLUSTER)")
	flags.StringVar(&a.Key, "key", "",
		"key `FILE` of an operator or client; for a key in ssh-agent, its public key file or ssh-agent:NAME "+
			"(env NODECTL_KEY)")
	flags.StringVar(&a.PassphraseFile, "passphrase-file", "",
		"`FILE` with the passphrase of an encrypted key file (env NODECTL_PASSPHRASE_FILE); otherwise "+
			"nodectl prompts for it")
	flags.StringVarP(&a.Output, "output", "o", "text",
		"output `FORMAT`: text, wide (tables are not fitted to the terminal) or json")
	DurationVar(flags, &a.timeout, "timeout", 0, "give up after `DURATION`; 0 means no timeout")
	root.SetHelpFunc(func(c *cobra.Command, _ []string) { PrintHelp(c.OutOrStdout(), c) })
	root.SetUsageFunc(func(c *cobra.Command) error { printUsage(c.OutOrStderr(), c); return nil })
	root.SetOut(a.Out) // must precede addBuiltinCommands, because cobra's completion commands capture the writer
	a.Commands(a, root)
	installUsageErrors(root)
	requireDecimalFlags(root)
	addBuiltinCommands(root)
	return root
}

// maxExamples is the maximum number of examples in the help of a command group.
const maxExamples = 3

// GroupCommand returns a command that groups verbs. Pass the most important verbs first, because the group's help
// borrows its examples from them. If the group is run without a verb, it returns a usage error that lists the verbs.
func GroupCommand(use, short string, verbs ...*cobra.Command) *cobra.Command {
	c := &cobra.Command{Use: use + " VERB", Short: short}
	c.AddCommand(verbs...)
	var examples []string
	for _, verb := range verbs {
		if first, _, _ := strings.Cut(verb.Example, "\n"); first != "" && len(examples) < maxExamples {
			examples = append(examples, first)
		}
	}
	c.Example = strings.Join(examples, "\n")
	return c
}

// installUsageErrors makes c and its descendants return a [usage.Error] if their positional arguments are invalid, or
// if a group's verb is missing or unknown.
func installUsageErrors(c *cobra.Command) {
	if validate := c.Args; validate != nil {
		c.Args = func(c *cobra.Command, args []string) error {
			if err := validate(c, args); err == nil {
				return nil
			}
			if c.HasSubCommands() && len(args) > 0 {
				return unknownVerbError(c, args[0])
			}
			return usage.Errorf("usage: %s", strings.TrimSuffix(c.UseLine(), " [flags]"))
		}
	}
	if c.HasSubCommands() && c.RunE == nil {
		c.Args = cobra.ArbitraryArgs
		c.RunE = func(c *cobra.Command, args []string) error {
			if len(args) > 0 {
				return unknownVerbError(c, args[0])
			}
			return usage.Errorf("missing subcommand: specify one of %s", strings.Join(verbNames(c), ", "))
		}
	}
	for _, verb := range c.Commands() {
		installUsageErrors(verb)
	}
}

// Context returns the command's context with --timeout, --request-id and --dry-run applied.
func (a *App) Context(c *cobra.Command) (context.Context, context.CancelFunc) {
	ctx := c.Context()
	if dryRun, _ := c.Flags().GetBool("dry-run"); dryRun { // false if the command has no such flag
		ctx = trust.WithDryRun(ctx)
	}
	if a.RequestID != "" {
		id, _ := ParseRequestID(a.RequestID) // validated in PersistentPreRunE
		ctx = client.WithRequestID(ctx, id)
	}
	if a.timeout > 0 {
		return context.WithTimeout(ctx, a.timeout)
	}
	return context.WithCancel(ctx)
}

// WithRequestIDFlag adds --request-id to a command that makes a single change. The ID is an idempotency key: the
// cluster applies the change once, even if the request is repeated.
func (a *App) WithRequestIDFlag(c *cobra.Command) *cobra.Command {
	c.Flags().StringVar(&a.RequestID, "request-id", "",
		"retry a change whose outcome is unknown, using the request `ID` from its error; it is applied only once")
	return c
}

// ParseRequestID parses the value of --request-id, which must be 32 hexadecimal digits that are not all zero.
func ParseRequestID(text string) (id [16]byte, err error) {
	raw, err := hex.DecodeString(text)
	if err != nil || len(raw) != len(id) || [16]byte(raw) == [16]byte{} {
		return id, usage.Errorf("invalid --request-id %.40q: must be 32 hexadecimal digits, not all zero", text)
	}
	return [16]byte(raw), nil
}

// RunNested runs another command line in the same process and returns its exit code. No flags are inherited from a.
func (a *App) RunNested(ctx context.Context, args []string, s Streams, getenv func(string) string) int {
	return (&App{Streams: s, Getenv: getenv, Commands: a.Commands}).Run(ctx, args)
}
