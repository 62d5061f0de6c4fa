package httpapi

import "testing"

func TestAFetcherHasOneDownloadAtATime(t *testing.T) {
	var limit fetchLimit
	first, second := limit.acquire(0), limit.acquire(0)
	if !first || second {
		t.Errorf("the first download may begin: %v; the second: %v", first, second)
	}
}
