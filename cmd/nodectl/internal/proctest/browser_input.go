package proctest

import "fmt"

// Text returns the value of an expression that is a string, or a promise of one.
func (b *Browser) Text(expression string) (text string) {
	b.T.Helper()
	if err := b.eval(&text, expression); err != nil {
		b.T.Fatal(err)
	}
	return text
}

// Select chooses an option of a list.
func (b *Browser) Select(selector, value string) {
	b.T.Helper()
	b.Await(fmt.Sprintf(`Object.assign(%s, {value: %q}).dispatchEvent(new Event("input", {bubbles: true}))`,
		Visible(selector, ""), value))
}

// ChooseFile gives a file to a field, as the browser's dialog would.
func (b *Browser) ChooseFile(selector, path string) {
	b.T.Helper()
	var field struct{ Result struct{ ObjectID string } }
	b.Call("Runtime.evaluate", Object{"expression": Visible(selector, "")}, &field)
	b.Call("DOM.setFileInputFiles", Object{"objectId": field.Result.ObjectID, "files": []string{path}}, nil)
}

// DropFile drags a file onto an element.
func (b *Browser) DropFile(selector, path string) {
	b.T.Helper()
	var at struct{ X, Y float64 }
	if err := b.eval(&at, Visible(selector, "")+".getBoundingClientRect().toJSON()"); err != nil {
		b.T.Fatal(err)
	}
	data := Object{"items": []Object{}, "files": []string{path}, "dragOperationsMask": 1}
	for _, kind := range []string{"dragEnter", "dragOver", "drop"} {
		b.Call("Input.dispatchDragEvent", Object{"type": kind, "x": at.X + 5, "y": at.Y + 5, "data": data}, nil)
	}
}
