package settings

import "testing"

func TestASinkIsNoFileOfTheDevice(t *testing.T) {
	for _, test := range []struct {
		device, sink string
		refused      bool
	}{
		{"soft:/keys/device", "file:/keys/device", true},
		{"soft:/my%20keys/device?slots=9", "file:/my%20keys/device", true},
		{"soft:/keys//device", "file:/keys/device", true},
		{"soft:/keys/", "file:/keys/device", true},
		{"soft:/keys", "file:/keys/device", true},
		{"soft:/keys/device", "file:/keys/device.seal", true},
		{"soft:/keys/a.seal", "file:/keys/a.seal", true},
		{"soft:/keys/", "file:/keys/audit.jsonl", false},
		{"soft:?memory", "file:/device", false},
	} {
		c := Config{Dir: "/data", Device: test.device, AuditRequired: test.sink}
		if _, err := c.Sinks(); (err != nil) != test.refused {
			t.Errorf("%s beside %s: got %v", test.sink, test.device, err)
		}
	}
}
