package bench;

import java.util.List;

/** The warehouse's part of a checkout, in this process or in another service. */
interface Warehouse {
    String PATH = "/orders";

    record Item(int product, int quantity) {}

    /** Its items are sorted by product. */
    record Order(String currency, List<Item> items) {}

    record Sale(Item item, String description, long cents) {}

    /** Prices the items, and takes them from the stock. */
    List<Sale> sell(Order order);
}
