package settings

import (
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

func FuzzConfig(f *testing.F) {
	f.Add([]byte("dir: /data\nlisten: \":7400\"\n"))
	f.Add([]byte("a: &a [*a]"))
	f.Add([]byte("peers: &a [*a]\ndir: *a"))
	f.Fuzz(func(t *testing.T, content []byte) {
		c := &Config{}
		values, err := c.Parse(content)
		for name := range values {
			if err == nil && !slices.ContainsFunc(c.Settings(), func(s Setting) bool { return s.Name == name }) {
				t.Errorf("unknown field %q was accepted", name)
			}
		}
	})
}

func TestANoBreakSpaceIsNamed(t *testing.T) {
	for _, line := range []string{"dir:\u00A0/data", "dir\u00A0: /data", "\u00A0dir: /data"} {
		_, err := new(Config).Parse([]byte("log-level: info\n" + line + "\nlisten: a:1\n"))
		if err == nil || !strings.Contains(err.Error(), "line 2: there is a no-break space") {
			t.Errorf("%q: %v", line, err)
		}
	}
	if _, err := new(Config).Parse([]byte("# note:\u00A0x\ndir: /my\u00A0data\n")); err != nil {
		t.Errorf("in a comment and a value: %v", err)
	}
}

// A blank value must not disable a setting, such as a required audit sink.
func TestBlankSettingsAreRejected(t *testing.T) {
	for _, s := range new(Config).Settings() {
		load := func(variable string, args ...string) error {
			c, command := new(Config), new(cobra.Command)
			c.RegisterFlags(command)
			if err := command.ParseFlags(args); err != nil {
				t.Fatal(err)
			}
			env := map[string]string{s.EnvVar(): variable}
			return c.Load(t.Context(), command, func(name string) string { return env[name] }, "")
		}
		_, fileErr := new(Config).Parse([]byte(s.Name + `: " "`))
		for source, err := range map[string]error{
			"empty flag": load("", "--"+s.Name, ""), "blank flag": load("", "--"+s.Name, " "), "variable": load(" "), "file": fileErr,
		} {
			if err == nil || err.Error() != s.Name+" is empty" {
				t.Errorf("%s, %s: got %v", s.Name, source, err)
			}
		}
	}
}
