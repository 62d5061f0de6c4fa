// Package cli has what all commands of nodectl share: their flags, connections to a cluster,
// errors with hints, and output.
package cli

import (
	"context"
	"crypto"
	"encoding/hex"
	"errors"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/help"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// Streams are where a command reads and writes.
type Streams struct {
	In       io.Reader
	Out, Err io.Writer
}

// DeviceOpener opens a device by its URI. With enrols it opens the device for all key types
// that it may support, whatever its enrolment says.
type DeviceOpener func(ctx context.Context, uri string, seal *hsm.Secret, enrols bool) (hsm.Token, error)

// App is one run of nodectl.
type App struct {
	Streams
	Getenv func(string) string
	// Devices opens devices for the commands that use one directly. Nil stands for hsm/drivers.
	Devices DeviceOpener
	// Commands adds all commands and their completion to the root.
	Commands func(a *App, root *cobra.Command)

	Addr, cluster, Key, Passphrase string // --addr and so on
	Output                         string // "text", "wide" or "json"
	timeout                        time.Duration
	Yes                            bool
	StepRetries                    uint            // how many more repeated steps of a plan are signed without a question
	NoPrompt                       bool            // nothing may be asked on a terminal
	RequestID                      string          // --request-id
	hasRequestIDFlag               bool            // the command has that flag
	Approval                       client.Approval // how approvals are asked for
	ProgressDelay                  time.Duration   // an operation that takes longer prints what it does; 0 is a second
	SSHAgentErr                    error           // why the caller's key cannot be one in ssh-agent; nil if it can
	keys                           *keyCache
	selfApprove                    bool // an operator approves their own request under dual control
}

// Run runs one command line and returns the exit code.
func (a *App) Run(ctx context.Context, args []string) int {
	a.keys = &keyCache{loaded: map[string]crypto.Signer{}}
	defer a.keys.close()
	root := a.RootCommand()
	root.SetArgs(args)
	root.SetIn(a.In)
	root.SetErr(a.Err)
	root.SetFlagErrorFunc(func(c *cobra.Command, err error) error {
		if hasJSONOutputFlag(args) {
			a.Output = "json"
		}
		return flagUsageError(c, err)
	})
	c, err := root.ExecuteContextC(ctx)
	if err == nil {
		a.ReportError(checkHelpTopic(c))
	}
	if errors.Is(err, operator.ErrInvalid) {
		err = &UsageError{Cause: err}
	}
	var usageErr *UsageError
	if errors.As(err, &usageErr) && usageErr.command == "" {
		usageErr.command = c.CommandPath()
	}
	return a.ReportError(err)
}

// RootCommand returns the command nodectl with the flags that all commands share.
func (a *App) RootCommand() *cobra.Command {
	root := &cobra.Command{
		Use:   "nodectl NOUN VERB",
		Short: "run and use a cluster that keeps keys",
		Long:  rootHelp, Example: rootExample,
		SilenceErrors: true, SilenceUsage: true,
		PersistentPreRunE: func(c *cobra.Command, _ []string) error {
			trimListFlags(c.Flags())
			if err := c.ValidateRequiredFlags(); err != nil { // here, since cobra's own check comes too late to be a usage error
				return &UsageError{Cause: err}
			}
			if a.Output != "text" && a.Output != "wide" && a.Output != "json" {
				return UsageErrorf("output %q is not text, wide or json", a.Output)
			}
			a.hasRequestIDFlag = c.Flags().Lookup("request-id") != nil
			if _, err := ParseRequestID(a.RequestID); a.RequestID != "" && err != nil {
				return err
			}
			return a.checkOutputs(c.Flags())
		},
	}
	flags := root.PersistentFlags()
	flags.StringVar(&a.Addr, "addr", "", "addresses `HOST:PORT,...` or unix:/path (env NODECTL_ADDR)")
	flags.StringVar(&a.cluster, "cluster", "", "cluster `FILE` (env NODECTL_CLUSTER)")
	flags.StringVar(&a.Key, "key", "", "key `FILE` of an operator or client; for ssh-agent its public key, or ssh-agent:NAME (env NODECTL_KEY)")
	flags.StringVar(&a.Passphrase, "passphrase-file", "",
		"`FILE` with the passphrase of an encrypted key file (env NODECTL_PASSPHRASE_FILE); otherwise "+
			"nodectl prompts for it")
	flags.StringVarP(&a.Output, "output", "o", "text", "`FORMAT` of data: text, wide (tables are not fitted to the terminal) or json")
	DurationVar(flags, &a.timeout, "timeout", 0, "give up after `DURATION`; 0 is never")
	root.SetHelpFunc(func(c *cobra.Command, _ []string) { help.Print(c.OutOrStdout(), c) })
	root.SetUsageFunc(func(c *cobra.Command) error { help.PrintUsage(c.OutOrStderr(), c); return nil })
	root.SetOut(a.Out) // before the commands for completion, which keep it
	a.Commands(a, root)
	installUsageErrors(root)
	addBuiltinCommands(root)
	return root
}

// maxExamples is how many of its verbs' examples a noun shows.
const maxExamples = 3

// GroupCommand groups verbs, the most important ones first. Its examples are theirs. Without a verb the
// command returns a usage error that lists them.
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

// installUsageErrors makes every command return a usage error for wrong arguments, and so for a noun or
// the root without a verb.
func installUsageErrors(c *cobra.Command) {
	if validate := c.Args; validate != nil {
		c.Args = func(c *cobra.Command, given []string) error {
			if err := validate(c, given); err != nil && c.HasSubCommands() && len(given) > 0 {
				return unknownVerbError(c, given[0])
			} else if err != nil {
				return UsageErrorf("want %s", strings.TrimSuffix(c.UseLine(), " [flags]"))
			}
			return nil
		}
	}
	if c.HasSubCommands() && c.RunE == nil {
		c.Args = cobra.ArbitraryArgs
		c.RunE = func(c *cobra.Command, given []string) error {
			if len(given) > 0 {
				return unknownVerbError(c, given[0])
			}
			return UsageErrorf("want one of %s", strings.Join(verbNames(c), ", "))
		}
	}
	for _, verb := range c.Commands() {
		installUsageErrors(verb)
	}
}

// Context returns the command's context, with --timeout and --request-id.
func (a *App) Context(c *cobra.Command) (context.Context, context.CancelFunc) {
	ctx := c.Context()
	if a.RequestID != "" {
		id, _ := ParseRequestID(a.RequestID) // was checked before the command began
		ctx = client.WithRequestID(ctx, id)
	}
	if a.timeout > 0 {
		return context.WithTimeout(ctx, a.timeout)
	}
	return context.WithCancel(ctx)
}

// WithRequestIDFlag adds --request-id to a verb that makes one change. A node makes a change once,
// however often it is asked for under the same ID.
func (a *App) WithRequestIDFlag(c *cobra.Command) *cobra.Command {
	c.Flags().StringVar(&a.RequestID, "request-id", "", "repeat a change whose outcome was unknown, with the request `ID` from its error: it is made once")
	return c
}

// ParseRequestID reads the value of --request-id: 32 hexadecimal digits that are not all zero.
func ParseRequestID(text string) (id [16]byte, err error) {
	raw, err := hex.DecodeString(text)
	if err != nil || len(raw) != len(id) || [16]byte(raw) == id {
		return id, UsageErrorf("--request-id %.40q is not the ID of a request: 32 hexadecimal digits", text)
	}
	return [16]byte(raw), nil
}

// RunNested runs another command line in the same process.
func (a *App) RunNested(ctx context.Context, args []string, s Streams, getenv func(string) string) int {
	return (&App{Streams: s, Getenv: getenv, Commands: a.Commands}).Run(ctx, args)
}
