package escrowfile

import (
	"bytes"
	"fmt"
	"math/rand"
	"os"
	"slices"
	"strings"
	"testing"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/internal/text/textfile/textfiletest"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func fileOf(person string) File {
	return must(Parse(person, must(os.ReadFile("../../../dkek/escrow/testdata/"+person+".escrow"))))
}

// numberedLines returns the text form of f without its heading.
func numberedLines(f File) []string {
	_, body, _ := strings.Cut(f.PaperText(), "\n\n")
	return slices.Collect(strings.Lines(body))
}

// People keep sheets like testdata/alice.txt for years, so it must stay readable.
func TestPaperIsReadAsPeopleTypeIt(t *testing.T) {
	f, text := fileOf("alice"), string(must(os.ReadFile("testdata/alice.txt")))
	if got := f.PaperText(); !strings.Contains(got, "age key") || !strings.Contains(got, f.Person().Recipient) {
		t.Errorf("the heading does not name the age key:\n%s", got)
	}
	for name, typed := range map[string]string{
		"unchanged":    text,
		"no heading":   strings.Join(numberedLines(f), ""),
		"lower case":   strings.ToLower(text),
		"no spaces":    strings.ReplaceAll(text, " ", ""),
		"other spaces": strings.NewReplacer("  ", ":\t", " ", "\u00a0-").Replace(text),
		"look-alikes":  strings.NewReplacer("0", "o", "1", "l", "V", "U").Replace(text),
		"scanned":      strings.NewReplacer("0", "Ø", "1 ", "| ", "1", "I").Replace(text),
		"CR":           strings.ReplaceAll(text, "\n", "\r"),
		"page break":   strings.Replace(text, "\n020", "\n01/02/2027 page 1\n\f020", 1),
	} {
		for encoding, content := range textfiletest.Variants(typed) {
			if name == "scanned" && encoding == "UTF-16 without a mark" {
				continue // that encoding is recognised only for ASCII
			}
			before := bytes.Clone(content)
			got, err := Parse("typed", content)
			if err != nil || !bytes.Equal(got.Content, f.Content) || !bytes.Equal(content, before) {
				t.Errorf("%s, %s: %v", name, encoding, err)
			}
		}
	}
}

func TestPaperErrorsNameTheLine(t *testing.T) {
	random, lines, foreign := rand.New(rand.NewSource(1)), numberedLines(fileOf("alice")), numberedLines(fileOf("bob"))
	for i, line := range lines {
		replaced := func(with ...string) []string { return slices.Concat(lines[:i], with, lines[i+1:]) }
		line = strings.ReplaceAll(line, " ", "")
		at, swapped, next := random.Intn(len(line)-1), slices.Clone(lines), (i+1)%len(lines)
		swapped[i], swapped[next] = swapped[next], swapped[i]
		wrong := strings.Trim("8B", line[at:at+1])[:1]
		mistakes := map[string][]string{
			"missing":           replaced(),
			"repeated":          replaced(line, line),
			"swapped":           swapped,
			"wrong character":   replaced(line[:at], wrong, line[at+1:]),
			"missing character": replaced(line[:at], line[at+1:]),
			"extra character":   replaced(line[:at], wrong, line[at:]),
			"cut off":           replaced(line[:at], "\n"),
		}
		if i > 0 && i < len(foreign) {
			mistakes["from another sheet"] = replaced(foreign[i])
		}
		for name, typed := range mistakes {
			_, err := Parse("typed", []byte(strings.Join(typed, "")))
			if !strings.Contains(fmt.Sprint(err), fmt.Sprintf("line %03d", i+1)) {
				t.Errorf("line %d, %s: %v", i+1, name, err)
			}
		}
	}
}

// paperData returns the bytes that the numbered lines of f encode.
func paperData(f File) (data []byte) {
	lines := must(parseLines(normalise([]byte(f.PaperText()))))
	for i := range len(lines) {
		data = append(data, lines[i+1]...)
	}
	return data
}

func TestPaperIsCheckedAsAWhole(t *testing.T) {
	f := fileOf("alice")
	later, changed := paperData(f), paperData(f)
	later[0]++
	changed[paperHeaderSize-1]++
	for want, text := range map[string]string{
		"version 2":               formatLines(later),
		"the whole file does not": formatLines(changed),
		"line 001 appears twice":  f.PaperText() + fileOf("bob").PaperText(),
		": line 003, line 004":    strings.Join(slices.Delete(numberedLines(f), 2, 4), ""),
		"longer than":             f.PaperText() + strings.Repeat(" ", escrow.MaxFileSize),
	} {
		if _, err := Parse("typed", []byte(text)); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestPaperRestoresEscrowsUpToTheLargest(t *testing.T) {
	random := rand.New(rand.NewSource(1))
	randomBytes := func(n int) []byte {
		b := make([]byte, n)
		random.Read(b)
		return b
	}
	for size := 3; size <= dkek.MaxHolders; size += 3 {
		f := fileOf("alice")
		ciphertextSize := len(f.Ciphertexts[0])
		plan, dealing := &f.Sharing.Plan, dkek.Dealing{}
		f.People, plan.Holders, plan.Dealers, f.Sharing.Dealings = nil, nil, nil, nil
		f.ClusterName, f.Ciphertexts = strings.Repeat("é", 113+size), nil
		for i := range size {
			f.Ciphertexts = append(f.Ciphertexts, randomBytes(ciphertextSize))
			f.PersonName = fmt.Sprintf("%0*d", dkek.MaxPersonNameLen, i)
			recipient := must(age.GenerateX25519Identity()).Recipient().String()
			f.People = append(f.People, dkek.Person{Name: f.PersonName, Recipient: recipient})
			dealing.X = append(dealing.X, byte(i+1))
		}
		dkek.SortPeople(f.Ceremony, f.People)
		for i, person := range f.People {
			dealer := dkek.Holder{Node: dkek.NodeID{byte(i + 1)}, Fingerprint: dkek.Fingerprint{byte(i + 1)}}
			plan.Holders, plan.Dealers = append(plan.Holders, person.Holder(f.Ceremony)), append(plan.Dealers, dealer)
			dealing.Dealer, dealing.Commitments = dealer.Node, nil
			for range size {
				dealing.Commitments = append(dealing.Commitments, dkek.Hash(randomBytes(32)))
			}
			f.Sharing.Dealings = append(f.Sharing.Dealings, dealing)
		}
		f.Content = must(f.Encode())
		if got, err := Parse("typed", []byte(f.PaperText())); err != nil || !bytes.Equal(got.Content, f.Content) {
			t.Errorf("%d people and dealers: %v", size, err)
		}
	}
}

func TestListReportsMistypedPaperUnderAnyName(t *testing.T) {
	dir, lines := t.TempDir(), numberedLines(fileOf("alice"))
	writeFile(t, dir+"/good.txt", []byte(strings.Join(lines, "")))
	writeFile(t, dir+"/bad.txt", []byte(strings.Join(lines[1:], "")))
	writeFile(t, dir+"/bad.escrow", []byte(strings.Join(lines[1:], "")))
	writeFile(t, dir+"/notes.txt", []byte("001 open the safe\n"))
	files, listSkipped := List(dir)
	var unreadable []error
	for _, s := range listSkipped() {
		unreadable = append(unreadable, s.Err)
	}
	if len(files) != 1 || len(unreadable) != 2 || strings.Count(fmt.Sprint(unreadable), "line 001") != 2 {
		t.Errorf("got %v and %v", files, unreadable)
	}
}

// FuzzPaper uses its input both as text and as the data of correct lines, which gets it past the checksums.
func FuzzPaper(f *testing.F) {
	f.Add([]byte(fileOf("alice").PaperText()))
	f.Add(paperData(fileOf("alice")))
	f.Fuzz(func(t *testing.T, input []byte) {
		for _, content := range [][]byte{input, []byte(formatLines(input[:min(len(input), maxLines*bytesPerLine)]))} {
			if file, err := Parse("typed", content); err == nil && !bytes.Equal(must(file.Encode()), file.Content) {
				t.Error("the content is not the encoding of the parsed file")
			}
		}
	})
}
