package console

import (
	"math/rand/v2"
	"os"
	"reflect"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

func TestFormsOfBROWSER(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, name := range []string{"a b", "a:b"} {
		if err := os.WriteFile(name, nil, 0o700); err != nil {
			t.Fatal(err)
		}
	}
	for list, want := range map[string][][]string{
		"one":                       {{"one", "F"}},
		":one::two --new-tab:":      {{"one", "F"}, {"two", "--new-tab", "F"}},
		"one '%s' -x":               {{"one", "F", "-x"}},
		"one --app=file\\://%s":     {{"one", "--app=file://F"}},
		`open -a "Web: Browser" ''`: {{"open", "-a", "Web: Browser", "", "F"}},
		"./a:b":                     {{"./a:b", "F"}},
		"one:./a b":                 {{"one", "F"}, {"./a b", "F"}},
		" : ":                       browserCommands("", "F"),
	} {
		if got := browserCommands(list, "F"); !reflect.DeepEqual(got, want) {
			t.Errorf("%s: got %q, want %q", list, got, want)
		}
	}
}

// said passes on each line.
type said chan string

func (s said) Write(line []byte) (int, error) { s <- string(line); return len(line), nil }

func TestBrowsersAreTriedInOrder(t *testing.T) {
	lines := make(said, 1)
	a := &cli.App{Streams: cli.Streams{Err: lines}}
	if err := startBrowser(a, browserCommands("./none:./none", "F")); err == nil {
		t.Error("no error without any browser")
	}
	if err := startBrowser(a, browserCommands("./none:sh -c 'exit 3':sh -c 'exit 4':./none", "F")); err != nil {
		t.Fatal(err)
	}
	if line := <-lines; !strings.Contains(line, "exit status 4") {
		t.Errorf("said %q", line)
	}
}

// quotedWordsComeBack quotes the commands of any text, and splits them again.
func quotedWordsComeBack(t *testing.T, list string) {
	commands, again := splitCommands(list), ""
	for _, words := range commands {
		for _, word := range words {
			again += " '" + strings.ReplaceAll(word, "'", `'\''`) + "'"
		}
		again += ":"
	}
	if got := splitCommands(again); !reflect.DeepEqual(got, commands) {
		t.Errorf("%q gives %q, and quoted %q", list, commands, got)
	}
}

func TestQuotedWordsComeBack(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for range 1000 {
		list := make([]byte, random.IntN(12))
		for i := range list {
			list[i] = `a :'"\`[random.IntN(6)]
		}
		quotedWordsComeBack(t, string(list))
	}
}

func FuzzBROWSER(f *testing.F) {
	f.Add(`one "a b":two\ '%s'`)
	f.Fuzz(quotedWordsComeBack)
}
