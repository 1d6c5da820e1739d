package io.gossip.client;

import com.google.protobuf.Message;
import io.grpc.Status;
import java.util.List;

/** Rejects text that UTF-8 cannot encode. Protobuf would send "?" for it, so different keys would become one. */
final class Texts {
  private Texts() {}

  /** Throws INVALID_ARGUMENT if a request has a lone surrogate at any depth. */
  static void check(Object request) {
    check("the request", request);
  }

  private static void check(String name, Object value) {
    if (value instanceof Message message) {
      message.getAllFields().forEach((field, content) -> check(field.getName(), content));
    } else if (value instanceof List<?> items) {
      items.forEach(item -> check(name, item));
    } else if (value instanceof String text && hasLoneSurrogate(text)) {
      throw new GossipException(Status.INVALID_ARGUMENT, name + " has a lone surrogate, which UTF-8 cannot encode; cut text only between characters");
    }
  }

  private static boolean hasLoneSurrogate(String text) {
    for (int index = 0; index < text.length(); ) {
      int point = text.codePointAt(index);
      if (point >= Character.MIN_SURROGATE && point <= Character.MAX_SURROGATE) {
        return true;
      }
      index += Character.charCount(point);
    }
    return false;
  }
}
