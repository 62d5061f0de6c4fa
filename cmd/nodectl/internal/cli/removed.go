package cli

import (
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
)

// RemovedCommands maps each command of the previous release that no longer exists to the commands that replace it.
// CHANGELOG.md has the same table.
var RemovedCommands = map[string][]string{
	"ceremony approve":  {"approve"},
	"cluster go-on":     {"cluster restore"},
	"cluster init":      {"cluster setup"},
	"cluster join":      {"cluster change --add"},
	"cluster leave":     {"cluster change --remove"},
	"cluster recover":   {"cluster restore"},
	"cluster resume":    {"cluster restore"},
	"cluster token":     {"cluster change --add"},
	"device enter seal": {"seal enter"},
	"dkek create":       {"cluster setup"},
	"dkek import":       {"cluster setup --escrow", "cluster setup --at", "dkek enter"},
	"dkek rekey":        {"cluster change --rekey", "cluster change --rekey --dry-run"},
	"dkek reshare":      {"cluster change --reshare", "cluster change --retire", "dkek enter"},
	"operator new":      {"person new"},
	"operator pin":      {"cluster refresh"},
	"operator sign":     {"approve"},
	"plan":              {"approve", "ceremony"},
	"plan approve":      {"approve"},
	"plan cancel":       {"ceremony deny"},
	"plan list":         {"ceremony list"},
	"plan show":         {"ceremony show"},
}

// checkRemovedCommand returns a usage error if args name one of [RemovedCommands], or request its help. It must run
// before cobra, which would complain about the old flags, or respond to --help with the help of the parent command.
func checkRemovedCommand(root *cobra.Command, args []string) error {
	words, wantsHelp := commandWords(root, args)
	found, unknown, _ := root.Find(words)
	// A group may remain under the name of a removed command. Its subcommands and its help still work.
	if name := strings.Join(words, " "); len(unknown) == 0 && strings.HasSuffix(found.Use, " VERB") && !wantsHelp {
		return removedCommandError(name+" without a subcommand", RemovedCommands[name])
	}
	for count := len(words); count > len(words)-len(unknown); count-- {
		name := strings.Join(words[:count], " ")
		if err := removedCommandError(name, RemovedCommands[name]); err != nil {
			return err
		}
	}
	return nil
}

// removedCommandError returns the error for a removed command, or nil if there are no replacements.
func removedCommandError(name string, replacements []string) error {
	if replacements == nil {
		return nil
	}
	command, _, _ := strings.Cut(replacements[0], " --")
	return WithHint("its flags may differ: see nodectl "+command+" --help",
		usage.Errorf("nodectl %s was removed: use nodectl %s", name, strings.Join(replacements, " or nodectl ")))
}

// commandWords returns the words of args that precede the command's own flags, and whether help is requested.
func commandWords(root *cobra.Command, args []string) (words []string, wantsHelp bool) {
	for i := 0; i < len(args); i++ {
		arg := args[i]
		name, _, hasValue := strings.Cut(strings.TrimPrefix(arg, "--"), "=")
		switch {
		case arg == "--help", arg == "-h", arg == "help" && words == nil:
			wantsHelp = true
		case !strings.HasPrefix(arg, "-"):
			words = append(words, arg)
		case arg == "-o", root.PersistentFlags().Lookup(name) != nil && !hasValue:
			i++ // every global flag takes a value
		case !strings.HasPrefix(arg, "-o") && root.PersistentFlags().Lookup(name) == nil:
			return words, wantsHelp
		}
	}
	return words, wantsHelp
}
