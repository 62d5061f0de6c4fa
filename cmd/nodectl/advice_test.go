package main

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

// storedAdvice lists the files outside cmd and the table whose texts name commands, with the reason why they must.
var storedAdvice = map[string]string{
	"node/internal/ceremony/prove_memory.go": storedDetail,
	"node/internal/ceremony/rekey.go":        storedDetail,
	"node/internal/ceremony/rewrap.go":       storedDetail,
	"node/internal/device/rekey.go":          storedDetail,
	"node/internal/device/shared_device.go":  storedDetail,
	"node/internal/share/store.go":           storedDetail,
	"node/internal/share/withheld.go":        storedDetail,
	"node/internal/device/default_sopin.go":  storedReport,
	"node/sealcopy.go":                       storedReport,
	"node/operator/escrowfile/paper.go":      "it is part of an escrow on paper",
}

const (
	storedDetail = "it is stored as the detail of a ceremony"
	storedReport = "it is stored in a member's report"
)

// A sourceText is a string in the product's source.
type sourceText struct {
	token.Position
	text string
}

// textsNamingNodectl returns the strings of the product that contain the program's name.
func textsNamingNodectl(t *testing.T) (texts []sourceText) {
	tree, files := os.DirFS("../.."), token.NewFileSet()
	notProduct := regexp.MustCompile(`^(\..+|dev|packaging|clients|bin)$|(test|testdata|/e2e|/simulation)$`)
	err := fs.WalkDir(tree, ".", func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && notProduct.MatchString(path):
			return fs.SkipDir
		case !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go"):
			return nil
		}
		source, err := fs.ReadFile(tree, path)
		if err != nil {
			return err
		}
		file, err := parser.ParseFile(files, path, source, parser.SkipObjectResolution)
		ast.Inspect(file, func(n ast.Node) bool {
			if pair, ok := n.(*ast.KeyValueExpr); ok && strings.HasSuffix(path, "/cli/suggest.go") {
				pair.Key = ast.NewIdent("guess") // the keys are commands that do not exist
			}
			text := joinLiterals(n)
			if _, isImport := n.(*ast.ImportSpec); isImport || !strings.Contains(text, "nodectl ") {
				return !isImport
			}
			texts = append(texts, sourceText{files.Position(n.Pos()), text})
			return false
		})
		return err
	})
	if err != nil || len(texts) < 100 {
		t.Fatalf("found %d texts: %v", len(texts), err)
	}
	return texts
}

// joinLiterals returns the value of a string literal or of a concatenation, with %s in place of other operands.
func joinLiterals(n ast.Node) string {
	if sum, ok := n.(*ast.BinaryExpr); ok && sum.Op == token.ADD {
		return joinLiterals(sum.X) + joinLiterals(sum.Y)
	}
	if literal, ok := n.(*ast.BasicLit); ok && literal.Kind == token.STRING {
		text, _ := strconv.Unquote(literal.Value)
		return text
	}
	return "%s"
}

var (
	// A command in a sentence ends at punctuation, or at a word that continues the sentence.
	endOfCommand = regexp.MustCompile(`[,;:.](\s|$)|[()|\n` + "`" + `]| (and|or|then|to|with|without|if|instead|for|on|has) |$`)
	flagName     = regexp.MustCompile(`^--([a-z][a-z0-9-]*)(=.*)?$`)
	commandName  = regexp.MustCompile(`^[a-z][a-z-]*$`)
)

// checkAdvice checks the commands in a text, and the flags that follow them. It also returns the number of commands.
// The program's name before an ordinary word is not a command.
func checkAdvice(root *cobra.Command, text string) (commands int, err error) {
	for _, rest := range strings.Split(text, "nodectl ")[1:] {
		words := strings.Fields(rest[:endOfCommand.FindStringIndex(rest)[0]])
		if len(words) > 0 && cli.RemovedCommands[words[0]] != nil {
			return commands, fmt.Errorf("nodectl has no command %s", words[0])
		}
		c, args, _ := root.Find(words)
		if c == root && !slices.ContainsFunc(words[:min(1, len(words))], flagName.MatchString) {
			continue
		}
		commands++
		if strings.HasSuffix(c.Use, " VERB") && len(args) > 0 && commandName.MatchString(args[0]) {
			return commands, fmt.Errorf("%s has no command %s", c.CommandPath(), args[0])
		}
		for _, word := range words {
			if word == "--" {
				break
			}
			if name := flagName.FindStringSubmatch(word); name != nil && name[1] != "help" && c.Flag(name[1]) == nil {
				return commands, fmt.Errorf("%s has no flag %s", c.CommandPath(), word)
			}
		}
	}
	return commands, nil
}

func newRootCommand() *cobra.Command {
	return (&cli.App{Getenv: func(string) string { return "" }, Commands: program{start: openIdle}.commands}).RootCommand()
}

// Libraries report causes, and leave the wording of commands to the table in package hints.
func TestOnlyTheTableAdvises(t *testing.T) {
	root, seen := newRootCommand(), map[string]bool{}
	for _, s := range textsNamingNodectl(t) {
		isProgram := strings.HasPrefix(s.Filename, "cmd/") || strings.HasPrefix(s.Filename, "node/etcdraft/notary/")
		if isProgram || strings.HasPrefix(s.Filename, "node/cluster/hints/advice_") {
			continue
		}
		if commands, err := checkAdvice(root, s.text); commands == 0 && err == nil {
			continue
		}
		seen[s.Filename] = true
		if storedAdvice[s.Filename] == "" {
			t.Errorf("%v names a command: add a cause from internal/cause instead: %q", s.Position, s.text)
		}
	}
	for file := range storedAdvice {
		if !seen[file] {
			t.Errorf("%s names no command: remove it from storedAdvice", file)
		}
	}
}

func TestAdvisedCommandsExist(t *testing.T) {
	root := newRootCommand()
	for _, s := range textsNamingNodectl(t) {
		if _, err := checkAdvice(root, s.text); err != nil && storedAdvice[s.Filename] == "" {
			t.Errorf("%v: %v: %q", s.Position, err, s.text)
		}
	}
}

func TestWrongAdviceIsFound(t *testing.T) {
	root := newRootCommand()
	for text, isRight := range map[string]bool{
		"run nodectl key show %s, or nodectl cluster status --wait and ls --all": true,
		"this nodectl is too old":                     true,
		"see nodectl cluster --help":                  true,
		"run nodectl dkek rekey first":                false,
		"run nodectl plan approve":                    false,
		"(nodectl --addr unix:%s key list --no-such)": false,
	} {
		if _, err := checkAdvice(root, text); (err == nil) != isRight {
			t.Errorf("%q: %v", text, err)
		}
	}
}
