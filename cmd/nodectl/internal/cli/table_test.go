package cli

import (
	"fmt"
	"io"
	"strings"
	"testing"
)

const (
	someID   = "0123456789abcdef0123456789abcdef"
	shortens = "shortened to fit the terminal: -o wide shows everything\n"
)

func someTable(w io.Writer) {
	Header(w, "NAME", Column{Name: "ID", ID: true}, Column{Name: "ROLE", Optional: 2},
		Column{Name: "ADDRESS", Optional: 1}, "EMPTY", "WHY")
	Row(w, "a", someID, "voter", "10.0.0.1:7400", "", "its disk is full, and it has stopped")
	Row(w, "東京都", someID, "none", "", "", "")
}

func TestTablesFitTheTerminal(t *testing.T) {
	for width, want := range map[int]string{
		100: `
NAME    ID                                ROLE   ADDRESS        WHY
a       0123456789abcdef0123456789abcdef  voter  10.0.0.1:7400  its disk is full, and it has stopped
東京都  0123456789abcdef0123456789abcdef  none   -              -
`,
		99: `
NAME    ID            ROLE   ADDRESS        WHY
a       0123456789ab  voter  10.0.0.1:7400  its disk is full, and it has stopped
東京都  0123456789ab  none   -              -
` + shortens,
		60: `
NAME    ID            ADDRESS        WHY
a       0123456789ab  10.0.0.1:7400  its disk is full, and
                                     it has stopped
東京都  0123456789ab  -              -
` + shortens,
		40: `
NAME    ID            WHY
a       0123456789ab
    its disk is full, and it has stopped
東京都  0123456789ab  -
` + shortens,
	} {
		var out strings.Builder
		a := &App{Streams: Streams{Err: &out}}
		if err := a.printFitted(&out, width, someTable); err != nil || "\n"+out.String() != want {
			t.Errorf("%d columns: %v\n%s", width, err, out.String())
		}
	}
}

func TestWideAndPipesHaveEverything(t *testing.T) {
	var wide, piped strings.Builder
	a := &App{Streams: Streams{Out: &piped, Err: &wide}, Output: "wide"}
	a.printFitted(&wide, 40, someTable)
	a.PrintResult(nil, someTable)
	for got, want := range map[*strings.Builder]string{
		&wide:  "NAME ID ROLE ADDRESS EMPTY WHY\na ID voter 10.0.0.1:7400 - its disk is full, and it has stopped\n東京都 ID none - - -\n",
		&piped: "NAME ID ROLE ADDRESS EMPTY WHY\na ID voter 10.0.0.1:7400 - its disk is full, and it has stopped\n東京都 ID none - - -\n",
	} {
		if strings.Join(strings.FieldsFunc(strings.ReplaceAll(got.String(), someID, "ID"), func(r rune) bool { return r == ' ' }), " ") != want {
			t.Errorf("\n%s", got)
		}
	}
}

// Nothing that somebody may copy is cut or broken: IDs that are only taken whole, commands, and single values.
func TestWhatIsCopiedStaysWhole(t *testing.T) {
	var out strings.Builder
	a := &App{Streams: Streams{Err: &out}}
	a.printFitted(&out, 40, func(w io.Writer) {
		Row(w, "a warning", "it is gone, so run nodectl cluster remove node-1, and wait")
		Row(w, "key", someID)
		fmt.Fprintln(w)
		Row(w, someID+" "+someID)
		fmt.Fprintln(w)
		Header(w, "HEAD", "STATE", "WHY")
		Row(w, someID, "unchecked", "late\x1b")
		fmt.Fprint(w, "\t\tfix: install -m 644 one-long-name another-long-name\n")
	})
	want := `
a warning  it is gone, so run
          nodectl cluster remove node-1,
           and wait
key
        ID

ID ID

HEAD   ID
STATE  unchecked
WHY    late` + " " + `
  fix: install -m 644 one-long-name another-long-name
`
	if "\n"+strings.ReplaceAll(out.String(), someID, "ID") != want {
		t.Errorf("\n%s", out.String())
	}
}

// A reason must not be able to imitate a line that an approver reads, such as "  holder  c".
func TestBlankCharactersAlignNothing(t *testing.T) {
	for _, blank := range []string{"\u2800", "\u3164", "\u115f", "\u1160", "\uffa0", "\u00a0"} {
		reason := "routine holder" + strings.Repeat(blank, 16) + "c" + strings.Repeat(blank, 200)
		if got, want := wrap("reason    ", reason, 80), "reason    routine holder c\n"; got != want {
			t.Errorf("%q: got %q", blank, got)
		}
	}
}
