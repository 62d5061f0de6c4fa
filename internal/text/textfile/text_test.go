package textfile_test

import (
	"bytes"
	"encoding/pem"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/internal/text/textfile/textfiletest"
)

func TestPlain(t *testing.T) {
	for _, text := range []string{"648219\n", "name: Köln 😀\n", "{\"a\": 1}\n"} {
		for name, saved := range textfiletest.Variants(text) {
			if got := strings.TrimSpace(string(textfile.Plain(saved))); got != strings.TrimSpace(text) {
				t.Errorf("%s: got %q", name, got)
			}
		}
	}
	for _, other := range []string{"", "a", "\x30\x59\x30\x13", "a\x00", "\x00\x00\x00\x00", "ab\x00\x00", "a\x00b\x00", "\xF6l", "\xFF"} {
		if got := textfile.Plain([]byte(other)); string(got) != other {
			t.Errorf("%q became %q", other, got)
		}
	}
}

func TestPlainWipesWhatItConverts(t *testing.T) {
	content := []byte("\xFF\xFE" + strings.Repeat("\xAC\x20", 99) + "\n") // the longest result for its size
	if got := textfile.Plain(content); string(got) != strings.Repeat("€", 99)+"\n" {
		t.Errorf("got %q", got)
	}
	if !bytes.Equal(content, make([]byte, len(content))) {
		t.Errorf("%q is left", content)
	}
}

func TestWipingTheInputWipesTheText(t *testing.T) {
	for _, saved := range []string{"\uFEFFkey", "\xFF\xFEk\x00e\x00y\x00", "\xC2\xA0key"} {
		content := []byte(saved)
		text := textfile.Plain(content)
		if clear(content); bytes.Contains(text, []byte("key")) {
			t.Errorf("%q was copied", saved)
		}
	}
}

// Blocks reads the same blocks however the file was saved.
func TestBlocks(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for range 50 {
		var file strings.Builder
		file.WriteString("# alice\n")
		var want []pem.Block
		for range 1 + random.IntN(3) {
			block := pem.Block{Type: []string{"PUBLIC KEY", "CERTIFICATE"}[random.IntN(2)], Bytes: make([]byte, 1+random.IntN(100))}
			for i := range block.Bytes {
				block.Bytes[i] = byte(random.Uint32())
			}
			want = append(want, block)
			file.Write(pem.EncodeToMemory(&block))
		}
		forms := textfiletest.Variants(file.String())
		forms["indented"] = []byte(strings.ReplaceAll(file.String(), "\n", "\n    "))
		forms["joined from files with a mark"] = []byte(strings.ReplaceAll(file.String(), "-----BEGIN", "\uFEFF-----BEGIN"))
		for name, joint := range map[string]string{"nothing": "", "a mark": "\uFEFF", "blanks": " \t", "a comment": "# bob\n"} {
			forms["joined by "+name] = []byte(strings.ReplaceAll(file.String(), "-----\n-----BEGIN", "-----"+joint+"-----BEGIN"))
		}
		forms["from a mail in HTML"] = []byte(strings.ReplaceAll(file.String(), "\n", "\u00A0\r\n\u00A0 "))
		forms["old Mac"] = []byte(strings.ReplaceAll(file.String(), "\n", "\r"))
		for name, saved := range forms {
			got, err := textfile.Blocks(saved)
			if err != nil || len(got.Blocks) != len(want) || strings.TrimSpace(string(got.Before)) != "# alice" || len(got.After) > 0 {
				t.Fatalf("%s: %d blocks after %q, %v", name, len(got.Blocks), got.Before, err)
			}
			for i, block := range got.Blocks {
				if block.Type != want[i].Type || !bytes.Equal(block.Bytes, want[i].Bytes) {
					t.Errorf("%s: block %d differs", name, i+1)
				}
			}
		}
	}
}

// A block that is cut off or damaged is an error with its line: it must not look as if it were not there.
func TestDamagedBlock(t *testing.T) {
	whole := string(pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: make([]byte, 60)}))
	for name, text := range map[string]string{
		"cut off": whole[:60], "second one cut off": whole + whole[:60], "first one damaged": strings.Replace(whole, "AAAA", "A?AA", 1) + whole,
		"first one without its end": whole[:90] + "\n" + whole,
		"first one in UTF-16":       string(textfiletest.Variants(whole)["PowerShell"]) + whole,
		"quoted":                    whole + "> " + strings.ReplaceAll(whole, "\n", "\n> "),
		"after a zero-width space":  "\u200B" + whole,
		"after text":                strings.TrimSpace(whole) + "key: " + whole,
		"no-break space":            whole + strings.Replace(whole, " ", "\u00A0", 1),
		"em dashes":                 strings.ReplaceAll(whole, "-----", "\u2014\u2014-") + whole,
		"only em dashes":            strings.ReplaceAll(whole, "-----", "\u2014"),
		"joined, then cut off":      strings.TrimSpace(whole) + whole[:60],
		"second one in UTF-16":      whole + "\xFF\xFE" + strings.Join(strings.Split(whole, ""), "\x00") + "\x00",
	} {
		if file, err := textfile.Blocks(textfile.Plain([]byte(text))); err == nil || !strings.Contains(err.Error(), "line ") {
			t.Errorf("%s: %d blocks, %v", name, len(file.Blocks), err)
		}
	}
}

func TestStandardPEM(t *testing.T) {
	whole := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: make([]byte, 60)}))
	for name, saved := range textfiletest.Variants(strings.TrimSpace(whole) + whole) {
		if got := textfile.StandardPEM(saved); string(got) != whole+whole {
			t.Errorf("%s: got %q", name, got)
		}
	}
	if damaged := whole + whole[:60]; string(textfile.StandardPEM([]byte(damaged))) != damaged {
		t.Error("a bundle with a damaged block was changed")
	}
}

func FuzzBlocks(f *testing.F) {
	whole := string(pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: make([]byte, 60)}))
	for _, saved := range textfiletest.Variants("# a\n" + whole + whole) {
		f.Add(saved)
	}
	f.Add([]byte(whole[:60]))
	f.Add([]byte(strings.TrimSpace(whole) + whole))
	f.Fuzz(func(t *testing.T, content []byte) {
		file, err := textfile.Blocks(bytes.Clone(content))
		if err != nil {
			return
		}
		if again := textfile.Plain(textfile.Plain(bytes.Clone(content))); len(again) > 2*len(content) {
			t.Fatalf("%d bytes became %d", len(content), len(again))
		}
		if len(file.Blocks) > 0 == (file.DescribeTypes() == "") {
			t.Fatalf("%d blocks are called %q", len(file.Blocks), file.DescribeTypes())
		}
	})
}

func TestJSON(t *testing.T) {
	type value struct{ Name string }
	for how, saved := range textfiletest.Variants("{\n  \"name\": \"a\"\n}\n") {
		var got value
		if err := textfile.JSON(saved, &got, true); err != nil || got.Name != "a" {
			t.Errorf("%s: %+v, %v", how, got, err)
		}
	}
	for text, want := range map[string]string{
		"": "empty", " \n": "empty", "{\n\"name\": \"a\"": "is incomplete", "{\n\"name\": 'a'}": "line 2: ", "{\n\n\"name\": 1}": "line 3: ",
		"{}\n{}": "text after the end", "{\"other\": 1}": "unknown field",
	} {
		if err := textfile.JSON([]byte(text), &value{}, true); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v", text, err)
		}
	}
	if err := textfile.JSON([]byte("{\"other\": 1}"), &value{}, false); err != nil {
		t.Errorf("another field: %v", err)
	}
}
