package main

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"filippo.io/age/armor"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

const inputsFile = "testdata/inputs.list"

// misplacedSecrets are given in place of paths.
var misplacedSecrets = []string{
	"64821973", "plum-Ladder-83-quartz", "tulipzebramango", "-Xq7 dash!First", "*Zr4-starFirst", strings.Repeat("c3a95f17", 8),
	strings.Repeat("TUM0Q0FRQXdCUVlESzJWd0JDSUVJ", 12) + "/+w==", "AGE-SECRET-KEY-1" + strings.Repeat("QZ7X", 14),
	"-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEIPq7/0kX+e2Lr5Tn8WcYb3Hd6Jf9Sg1Mv4Nz7Aa0Bb1C\n-----END PRIVATE KEY-----",
}

// tellingPart returns a few bytes of a secret, which are also found in a message that has cut it off.
func tellingPart(secret string) string {
	if len(secret) > 40 {
		return secret[30:38]
	}
	return secret[1:7]
}

// secretForms says how a secret may be misplaced in each kind of input. SECRET stands for it, and ESCAPED
// for its form in a URL.
var secretForms = map[string][]string{
	"path":   {"SECRET"},
	"source": {"SECRET", "file:SECRET", "file:/SECRET", "fd:SECRET"},
	"device": {
		"soft:?memory&pin-source=ESCAPED", "soft:?memory&pin-source=file:ESCAPED", "soft:?memory&so-pin-source=file:ESCAPED",
		"soft:WORK/absent?seal-source=file:ESCAPED", "soft:?memory&ESCAPED", "soft:?memory&pin-value=ESCAPED", "soft:WORK/none/d,pin-value=ESCAPED",
		"pkcs11:token=a&pin-value=ESCAPED?module-path=WORK/none.so", "soft:WORK/none/d,pin-source=ESCAPED",
	},
	"sink": {
		"SECRET", "https://127.0.0.1:1/ESCAPED", "https://u:ESCAPED@127.0.0.1:1", "https://127.0.0.1:1#ESCAPED", "https://127.0.0.1:1#token-source=ESCAPED",
		"https://127.0.0.1:1#token-source=file:ESCAPED", "https://127.0.0.1:1#cert=ESCAPED&key=ESCAPED", "syslog+tls://127.0.0.1:1#cert=pin&key=ESCAPED",
	},
	"content": {"SECRET", "seal-source: SECRET", "name: a\nSECRET", "seal-source: [SECRET]", "{seal-source: SECRET}"},
}

// Every flag, argument, setting and variable is classified in inputsFile.
func TestEveryInputIsClassified(t *testing.T) {
	inputs, classified := allInputs(t), map[string]bool{}
	for _, row := range readInputRows(t) {
		if classified[row[0]] = true; !inputs[row[0]] {
			t.Errorf("%s has %q, which is no input", inputsFile, row[0])
		}
	}
	for _, input := range slices.Sorted(maps.Keys(inputs)) {
		if !classified[input] {
			t.Errorf("say in %s whether this names a secret: %s", inputsFile, input)
		}
	}
}

// Each input that names a secret gets secrets in place of their paths, and the output must not repeat them.
func TestNoInputRepeatsASecret(t *testing.T) {
	testtier.Long(t)
	rows := readInputRows(t)
	m := newInputMachine(t)
	for _, row := range rows {
		if len(row) > 1 {
			m.misplace(t, row[0], row[1], row[2])
		}
	}
}

// readInputRows returns the rows of inputsFile, split into columns.
func readInputRows(t *testing.T) (rows [][]string) {
	content, err := os.ReadFile(inputsFile)
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(content)) {
		if line = strings.TrimSpace(line); line != "" && line[0] != '#' {
			rows = append(rows, strings.Split(line, " | "))
		}
	}
	return rows
}

// allInputs returns the flags that take text, the commands that take arguments, and the variables that the
// programs read. Settings are among the flags.
func allInputs(t *testing.T) map[string]bool {
	inputs := map[string]bool{}
	var walk func(c *cobra.Command)
	walk = func(c *cobra.Command) {
		c.LocalFlags().VisitAll(func(f *pflag.Flag) {
			if value, _ := pflag.UnquoteUsage(f); !slices.Contains([]string{"bool", "int", "uint", "uint32", "uint64", "duration"}, f.Value.Type()) {
				inputs["--"+f.Name+" "+value] = true
			}
		})
		takes := func(count int) bool { return c.ValidateArgs(make([]string, count)) == nil }
		if !c.HasSubCommands() && slices.ContainsFunc([]int{1, 2, 3}, takes) {
			inputs[c.CommandPath()] = true
		}
		for _, verb := range c.Commands() {
			walk(verb)
		}
	}
	walk((&cli.App{Streams: cli.Streams{Out: io.Discard}, Getenv: os.Getenv, Commands: program{}.commands}).RootCommand())
	variable := regexp.MustCompile(`(?:[gG]etenv|LookupEnv)\("(\w+)"|"((?:NODECTL|KEYCUSTODIAN|VAULT|BAO)_[A-Z_]+)"`)
	err := filepath.WalkDir("..", func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") || strings.Contains(path, "proctest") ||
			strings.Contains(path, "testdata") {
			return err
		}
		source, err := os.ReadFile(path)
		for _, found := range variable.FindAllStringSubmatch(string(source), -1) {
			inputs["$"+found[1]+found[2]] = true
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return inputs
}

// inputMachine is a folder with what commands need to get as far as reading a secret.
type inputMachine struct {
	work string
	node *fake
	card string // the serial of card:ready
}

func newInputMachine(t *testing.T) *inputMachine {
	escrow, errRead := os.ReadFile("../../dkek/escrow/testdata/alice.escrow")
	m := &inputMachine{work: t.TempDir()}
	t.Chdir(m.work)
	var err error
	if m.node, err = newFake(filepath.Join(m.work, "s")); err != nil || errRead != nil {
		t.Fatal(errors.Join(err, errRead))
	}
	t.Cleanup(m.node.close)
	for name, content := range map[string]string{
		"alice.escrow": string(escrow), "pin": "193755", "so-pin": "0011223344556678", "seal": strings.Repeat("5e", 32),
		"locked.pem": armor.Header + "\n" + base64.StdEncoding.EncodeToString([]byte("age-encryption.org/v1\n-> scrypt ")) +
			"\n" + armor.Footer + "\n",
		"share.pbe": "Salted__" + strings.Repeat("s", 56),
		"encrypted.pem": "-----BEGIN EC PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC," + strings.Repeat("0", 32) +
			"\n\nAAAAAAAAAAAAAAAAAAAAAA==\n-----END EC PRIVATE KEY-----\n",
	} {
		m.write(t, name, content)
	}
	for _, line := range []string{
		"person new alice --no-passphrase", "route SOCKET init --operator alice.person",
		"route import --at node-1 --kcv 630DCD2966C43366",
		"device init --device card:ready --pin-source file:pin --so-pin-source file:so-pin",
	} {
		if code, said := m.run(t, line, ""); code != 0 {
			t.Fatalf("%s: %s", line, said)
		}
	}
	_, info := m.run(t, "device info --device card:ready", "")
	m.card = regexp.MustCompile(`UTEMU\w+`).FindString(info)
	return m
}

func (m *inputMachine) write(t *testing.T, name, content string) {
	if err := os.WriteFile(name, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
}

// run runs a command line, which may begin with variables, and in which VALUE stands for value.
func (m *inputMachine) run(t *testing.T, line, value string) (code int, output string) {
	env := map[string]string{
		"HOME": m.work, "NODECTL_CLUSTER": "cluster.json", "NODECTL_KEY": "alice.pem",
		"KEYCUSTODIAN_DIR": m.work + "/data", "KEYCUSTODIAN_LISTEN": "127.0.0.1:0", "KEYCUSTODIAN_ADVERTISE": "127.0.0.1:1", "KEYCUSTODIAN_NAME": "a",
	}
	var args []string
	for word := range strings.FieldsSeq(line) {
		word = strings.NewReplacer("VALUE", value, "SERIAL", m.card, "SOCKET", "--addr=unix:"+m.node.path).Replace(word)
		if name, set, found := strings.Cut(word, "="); found && args == nil && name[0] != '-' {
			env[name] = set
		} else {
			args = append(args, word)
		}
	}
	var out, said strings.Builder
	a := &cli.App{
		Streams: cli.Streams{In: strings.NewReader(""), Out: &out, Err: &said}, Getenv: func(name string) string { return env[name] },
		Commands: program{start: openIdle}.commands, Devices: proctest.OpenDevice, ProgressDelay: proctest.SettleTime,
	}
	ctx, cancel := context.WithTimeout(t.Context(), proctest.SettleTime)
	defer cancel()
	if args[0] == proctest.RouteCommand {
		code = proctest.RunRoute(ctx, args[1:], a.Streams, a.Getenv)
	} else {
		code = a.Run(ctx, args)
	}
	return code, out.String() + said.String()
}

// misplace runs a command line with every secret in every form. A setting is also given as a variable and
// in a file.
func (m *inputMachine) misplace(t *testing.T, input, kind, line string) {
	lines, field := []string{line}, ""
	for _, s := range new(settings.Config).Settings() {
		if flag := "--" + s.Name + " VALUE"; strings.HasPrefix(line, "run ") && strings.Contains(line, flag) {
			rest := strings.Replace(line, flag, "", 1)
			lines, field = append(lines, s.EnvVar()+"=VALUE "+rest, rest+" --config given.yaml"), s.Name
		}
	}
	kind, want, told := strings.Cut(kind, ", ")
	if !told {
		want = "[redacted]"
	}
	for _, line := range lines {
		reached, last := false, ""
		for i, secret := range misplacedSecrets {
			for j, form := range secretForms[kind] {
				value := strings.NewReplacer("SECRET", secret, "ESCAPED", url.PathEscape(secret), "WORK", m.work).Replace(form)
				if field != "" {
					m.write(t, "given.yaml", fmt.Sprintf("%s: %q", field, value))
				} else if kind == "content" {
					m.write(t, "given.yaml", value)
				}
				_, last = m.run(t, line+[]string{"", " -o json"}[(i+j)%2], value)
				if strings.Contains(last, tellingPart(secret)) {
					t.Errorf("%s: nodectl %s repeats %s: %.300s", input, line, form, last)
				}
				reached = reached || secret[0] != '-' && strings.Contains(last, want)
			}
		}
		if !reached {
			t.Errorf("%s: nodectl %s never said %q, so it did not read the input: %s", input, line, want, last)
		}
	}
}
