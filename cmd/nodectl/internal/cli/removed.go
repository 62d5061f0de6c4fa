package cli

import (
	"strings"

	"github.com/spf13/cobra"
)

// RemovedCommands maps each command of the previous release that no longer exists to the commands that replace it.
// CHANGELOG.md has the same table.
var RemovedCommands = map[string][]string{
	"ceremony approve":  {"approve"},
	"cluster init":      {"cluster setup"},
	"cluster join":      {"cluster change --add"},
	"cluster leave":     {"cluster change --remove"},
	"cluster token":     {"cluster change --add"},
	"device enter seal": {"seal enter"},
	"dkek create":       {"cluster setup"},
	"dkek import":       {"cluster setup --escrow", "cluster setup --at", "dkek enter"},
	"dkek rekey":        {"cluster change --rekey"},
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
	words := commandWords(root, args)
	if len(words) > 0 && words[0] == "help" {
		words = words[1:]
	}
	_, unknown, _ := root.Find(words)
	for count := len(words); count > len(words)-len(unknown); count-- {
		name := strings.Join(words[:count], " ")
		if replacements := RemovedCommands[name]; replacements != nil {
			command, _, _ := strings.Cut(replacements[0], " --")
			return WithHint("its flags may differ: see nodectl "+command+" --help",
				UsageErrorf("nodectl %s was removed: use nodectl %s", name, strings.Join(replacements, " or nodectl ")))
		}
	}
	return nil
}

// commandWords returns args without flags, and without the values of the global flags, which may precede the command.
func commandWords(root *cobra.Command, args []string) (words []string) {
	flags := root.PersistentFlags()
	for i := 0; i < len(args); i++ {
		switch arg := args[i]; {
		case !strings.HasPrefix(arg, "-"):
			words = append(words, arg)
		case flags.Lookup(strings.TrimPrefix(arg, "--")) != nil, len(arg) == 2 && flags.ShorthandLookup(arg[1:]) != nil:
			i++ // every global flag takes a value
		}
	}
	return words
}
