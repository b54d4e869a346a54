// A provider whose actions do what could corrupt the protocol.
package main

import (
	"encoding/json"
	"fmt"
	"math"
	"os"
	"os/exec"
	"strings"
)

func main() {
	schema, _ := os.ReadFile("schema.json")
	Run(string(schema), func(Object) error { return nil }, map[string]Action{
		"noisy": func(Object) (Object, *Undo, error) {
			fmt.Println("printed")
			child := exec.Command("sh", "-c", "echo child; cat; ls -l /proc/$$/fd")
			child.Stdin, child.Stdout = os.Stdin, os.Stdout
			return nil, nil, child.Run()
		},
		"unsendable": func(attrs Object) (Object, *Undo, error) {
			var deep any
			for level := 0; level < 200; level++ {
				deep = []any{deep}
			}
			value := Object{"nan": math.NaN(), "other": main, "large": strings.Repeat("x", 17<<20), "many": make([]int, 300000), "deep": deep}[attrs["kind"].(string)]
			return Object{"value": value}, &Undo{"noisy", Object{}}, nil
		},
		"echo": func(attrs Object) (Object, *Undo, error) {
			text, err := json.Marshal(attrs)
			fmt.Fprintln(os.Stderr, "got", string(text))
			return nil, nil, err
		},
	})
}
