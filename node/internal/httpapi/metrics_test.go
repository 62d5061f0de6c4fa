package httpapi

import (
	"os"
	"regexp"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

// A dashboard shows each topic of a warning: keycustodian_warnings has a series for it.
func TestEachTopicHasASeries(t *testing.T) {
	t.Parallel()
	source, err := os.ReadFile("../../api/status.go")
	if err != nil {
		t.Fatal(err)
	}
	defined := regexp.MustCompile(`(?m)^\tTopic\w+ +Topic = "(\w+)"`).FindAllSubmatch(source, -1)
	if len(defined) != len(warningTopics) {
		t.Errorf("%d topics are defined, and %d have a series", len(defined), len(warningTopics))
	}
	for _, topic := range defined {
		if !slices.Contains(warningTopics, api.Topic(topic[1])) {
			t.Errorf("topic %s has no series", topic[1])
		}
	}
}
