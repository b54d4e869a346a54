// Prints each properties file as one line of JSON.

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.stream.Collectors;

class Properties {
    static String quoted(Object text) {
        return text.toString().chars().mapToObj(c -> String.format("\\u%04x", c)).collect(Collectors.joining("", "\"", "\""));
    }

    public static void main(String[] files) throws Exception {
        for (String file : files) {
            var read = new java.util.Properties();
            try {
                read.load(new java.io.StringReader(new String(Files.readAllBytes(Path.of(file)), "UTF-8")));
                var members = read.entrySet().stream().map(one -> quoted(one.getKey()) + ":" + quoted(one.getValue()));
                System.out.println(members.collect(Collectors.joining(",", "{", "}")));
            } catch (IllegalArgumentException invalid) {
                System.out.println("null");
            }
        }
    }
}
