package vault

import (
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"
)

// valueDecoder decodes a value of JSON, a query or a form, in every spelling that Vault takes. It returns
// nil for a value that stands for none. Its error never quotes the value, which may be a secret.
type valueDecoder func(raw any) (any, error)

// scalar returns a text, a number or a boolean as text.
func scalar(raw any) (string, bool) {
	switch v := raw.(type) {
	case string:
		return v, true
	case json.Number:
		return v.String(), true
	case bool:
		if v {
			return "1", true
		}
		return "0", true
	}
	return "", false
}

func asText(raw any) (any, error) {
	text, ok := scalar(raw)
	if !ok {
		return nil, errors.New("want a string")
	}
	return text, nil
}

// asOneOf is a text that must be one of these.
func asOneOf(texts ...string) valueDecoder {
	return func(raw any) (any, error) {
		text, ok := scalar(raw)
		if ok && text == "" {
			return nil, nil
		}
		if !slices.Contains(texts, text) {
			return nil, fmt.Errorf("want %s", strings.Join(texts, " or "))
		}
		return text, nil
	}
}

// orOff also takes false and 0, with which clients turn off an option of any kind. They stand for its zero, or for none.
func orOff(k valueDecoder) valueDecoder {
	return func(raw any) (any, error) {
		value, err := k(raw)
		if text, _ := scalar(raw); (text == "0" || text == "false") && (err != nil || !isZero(value)) {
			return nil, nil
		}
		return value, err
	}
}

// asData is bytes in base64.
func asData(raw any) (any, error) {
	text, ok := scalar(raw)
	if !ok {
		return nil, errors.New("want a string")
	}
	content, err := base64.StdEncoding.DecodeString(text)
	if err != nil {
		return nil, fmt.Errorf("want base64: %v", err)
	}
	return content, nil
}

// asNumber is an int, which may be negative.
func asNumber(raw any) (any, error) {
	if raw == "" {
		return nil, nil
	}
	text, _ := scalar(raw)
	number, err := strconv.ParseInt(text, 0, 0)
	if err != nil {
		number, err = strconv.ParseInt(text, 10, 0) // such as 08, which is not octal
	}
	if err != nil {
		return nil, errors.New("want a whole number")
	}
	return int(number), nil
}

// asCount is an int that is not negative and fits the number of a version.
func asCount(raw any) (any, error) {
	value, err := asNumber(raw)
	if number, _ := value.(int); number < 0 || number > math.MaxInt32 {
		return nil, fmt.Errorf("want 0 to %d", math.MaxInt32)
	}
	return value, err
}

func asFlag(raw any) (any, error) {
	if raw == "" {
		return false, nil
	}
	text, _ := scalar(raw)
	flag, err := strconv.ParseBool(text)
	if err != nil {
		return nil, errors.New("want true or false")
	}
	return flag, nil
}

// asDuration is a time.Duration in whole seconds: a number of seconds, or a text such as 90m or 2d.
func asDuration(raw any) (any, error) {
	if raw == "" {
		return nil, nil
	}
	text, _ := scalar(raw)
	digits, unit := text, time.Second
	if days, ok := strings.CutSuffix(text, "d"); ok {
		digits, unit = days, 24*time.Hour
	}
	duration, err := time.ParseDuration(text)
	if count, intErr := strconv.ParseInt(digits, 10, 64); intErr == nil && count >= 0 && count <= int64(math.MaxInt64/unit) {
		duration, err = time.Duration(count)*unit, nil
	}
	if _, isFlag := raw.(bool); isFlag || err != nil || duration < 0 {
		return nil, errors.New("want a number of seconds, or a duration such as 90m")
	}
	return duration.Truncate(time.Second), nil
}

// asList is a []string: a list, or one text with commas.
func asList(raw any) (any, error) {
	texts := []string{}
	members, isList := raw.([]any)
	if text, ok := scalar(raw); ok {
		for member := range strings.SplitSeq(text, ",") {
			members = append(members, member)
		}
	} else if !isList {
		return nil, errors.New("want a list of strings")
	}
	for _, member := range members {
		text, ok := scalar(member)
		if !ok {
			return nil, errors.New("want a list of strings")
		}
		if text = strings.TrimSpace(text); text != "" {
			texts = append(texts, text)
		}
	}
	return texts, nil
}

// asObject is a map[string]any whose values are not decoded yet. A table can decode them.
func asObject(raw any) (any, error) {
	if object, ok := raw.(map[string]any); ok {
		return object, nil
	}
	return nil, errors.New("want an object")
}

// asItems is the []any of a batch. Each item is decoded when its turn comes.
func asItems(raw any) (any, error) {
	items, ok := raw.([]any)
	switch {
	case !ok:
		return nil, errors.New("want a list of objects")
	case len(items) == 0:
		return nil, errors.New("missing batch input to process")
	case len(items) > maxBatch:
		return nil, fmt.Errorf("want 1 to %d items, not %d: send several requests", maxBatch, len(items))
	}
	return items, nil
}

// asPeriod is the time between two rotations of a key, or 0 for none.
func asPeriod(raw any) (any, error) {
	value, err := asDuration(raw)
	if period, _ := value.(time.Duration); period != 0 && period < time.Hour {
		return nil, errors.New("want 0, or at least an hour")
	}
	return value, err
}
