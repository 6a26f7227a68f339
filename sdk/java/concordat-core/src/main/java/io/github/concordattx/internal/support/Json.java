package io.github.concordattx.internal.support;

import java.io.StringWriter;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.stream.Stream;
import tools.jackson.core.JacksonException;
import tools.jackson.core.JsonGenerator;
import tools.jackson.core.JsonParser;
import tools.jackson.core.JsonToken;
import tools.jackson.core.ObjectReadContext;
import tools.jackson.core.ObjectWriteContext;
import tools.jackson.core.json.JsonFactory;

/**
 * A JSON value. It uses only Jackson's streaming parser, which the build shades into this library's jar.
 *
 * @param value a map, list, string, number, boolean or null
 */
public record Json(Object value) {
    private static final JsonFactory FACTORY = new JsonFactory();

    /** Parses exactly one JSON value, or throws IllegalArgumentException. */
    public static Json parse(String text) {
        try (JsonParser parser = FACTORY.createParser(ObjectReadContext.empty(), text)) {
            if (parser.nextToken() == null) {
                throw new IllegalArgumentException("the JSON text is empty");
            }
            Json json = new Json(read(parser));
            if (parser.nextToken() != null) {
                throw new IllegalArgumentException("the JSON text has more than one value");
            }
            return json;
        } catch (JacksonException e) {
            throw new IllegalArgumentException("invalid JSON: " + e.getOriginalMessage(), e);
        }
    }

    private static Object read(JsonParser parser) {
        return switch (parser.currentToken()) {
            case START_OBJECT -> {
                Map<String, Object> fields = new LinkedHashMap<>();
                for (String name = parser.nextName(); name != null; name = parser.nextName()) {
                    parser.nextToken();
                    fields.put(name, read(parser));
                }
                yield fields;
            }
            case START_ARRAY -> {
                List<Object> elements = new ArrayList<>();
                while (parser.nextToken() != JsonToken.END_ARRAY) {
                    elements.add(read(parser));
                }
                yield elements;
            }
            case VALUE_NUMBER_INT, VALUE_NUMBER_FLOAT -> parser.getDecimalValue();
            case VALUE_TRUE, VALUE_FALSE -> parser.getBooleanValue();
            case VALUE_NULL -> null;
            default -> parser.getString();
        };
    }

    /** Returns a nested field, such as "/details/reason". A missing field has a null value. */
    public Json at(String pointer) {
        Object found = value;
        for (String name : pointer.substring(1).split("/", -1)) {
            found = found instanceof Map<?, ?> fields ? fields.get(name) : null;
        }
        return new Json(found);
    }

    /** Returns a scalar without quotes, and "" for null. */
    public String text() {
        return Objects.toString(value, "");
    }

    public Stream<Json> elements() {
        return value instanceof List<?> list ? list.stream().map(Json::new) : Stream.empty();
    }

    @Override
    public String toString() {
        StringWriter text = new StringWriter();
        try (JsonGenerator out = FACTORY.createGenerator(ObjectWriteContext.empty(), text)) {
            write(out, value);
        }
        return text.toString();
    }

    private static void write(JsonGenerator out, Object value) {
        switch (value) {
            case Map<?, ?> fields -> {
                out.writeStartObject();
                fields.forEach((name, field) -> write(out.writeName((String) name), field));
                out.writeEndObject();
            }
            case List<?> elements -> {
                out.writeStartArray();
                elements.forEach(element -> write(out, element));
                out.writeEndArray();
            }
            case String text -> out.writeString(text);
            case null, default -> out.writeRawValue(String.valueOf(value));
        }
    }
}
